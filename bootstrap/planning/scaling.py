"""Computes the new layout of a running cluster when nodes are added, removed or replaced.

A `PlacedLayout` describes the current cluster. `scale_layout`, `with_primaries`, `with_replicas` and `without_nodes`
return the target layout. `diff_layouts` lists the differences between the two, and `moves_between` the slots that have
to move. `reconcile.rules.next_steps` determines the steps that reach the target layout.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, Literal

from valkey_bootstrap.errors import Conflict, UsageError
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.moves import SlotMove, moves_to, rebalance, shares
from valkey_bootstrap.planning.placement import FailureDomain, attach, clash
from valkey_bootstrap.planning.slots import SLOTS, SlotRange, common, count, expand, gaps, union
from valkey_bootstrap.planning.text import listing, plural


@dataclass(frozen=True, slots=True)
class PlacedLayout:
    """The current layout, and the failure domains of its existing and joining nodes in index order."""

    layout: Layout
    places: Mapping[str, FailureDomain]

    def rank(self, name: str) -> int:
        return list(self.places).index(name)


@dataclass(frozen=True, slots=True)
class Change:
    """What happens to one node: it joins (+), changes its role or slots (~), or leaves (-)."""

    sign: Literal["+", "~", "-"]
    node: str
    text: str
    address: str = ""

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        words = {"+": "add", "~": "change", "-": "remove"}
        return {"action": words[self.sign], "node": self.node, "text": self.text, "address": self.address or None}


def scaled(current: PlacedLayout, members: Sequence[str], primaries: int) -> Layout:
    """Return the layout for `members`, passed in index order, with this number of primaries.

    - Primaries stay primaries where possible.
    - If the primary of a shard leaves, one of its replicas is promoted. That moves no slots.
    - If there are too many primaries, those with the highest indexes give up their slots.
    - If there are too few primaries, members that belong to no shard become primaries first, followed by replicas from
      the shards with the most replicas.
    - Replicas stay in their shards, unless other shards have fewer.
    - Slots move only if a primary deviates from its share by more than `moves.REBALANCE_THRESHOLD`.
    """
    leaders = _leaders(current, members, primaries)
    homes = {leader: shard for leader, shard in leaders.items() if shard is not None}
    replicas = _replicas(current, members, leaders)
    slots = _spread(current, list(leaders), homes)
    return make_layout(Shard(leader, slots[leader], tuple(replicas[leader])) for leader in leaders)


def with_primaries(current: PlacedLayout, names: Sequence[str]) -> Layout:
    """Return the layout with additional primaries, which may include existing primaries without slots.

    Each new primary gets an average share of the slots. The others contribute in proportion to what they own.
    """
    old = {shard.primary: count(shard.slots) for shard in current.layout.shards if shard.primary not in names}
    weights = {name: Fraction(number) for name, number in old.items()}
    leading = sum(number > 0 for number in old.values()) or 1
    weights |= dict.fromkeys(names, Fraction(sum(old.values()) or SLOTS, leading))
    shards = [shard for shard in current.layout.shards if shard.primary not in names]
    newcomers = [current.layout.shard_of(name) or Shard(name, ()) for name in names]
    grown = make_layout([*shards, *newcomers])
    owned = {shard.primary: count(shard.slots) for shard in grown.shards}
    return moved(grown, moves_to(grown, shares(owned, weights)))


def with_replicas(current: PlacedLayout, names: Sequence[str], of: Sequence[str] = ()) -> Layout:
    """Return the layout with additional replicas, assigned round-robin to `primaries`, or else where they fit best.

    The new replicas may include existing primaries without slots, whose own replicas are then reassigned too.
    """
    shards = {shard.primary: list(shard.replicas) for shard in current.layout.shards if shard.slots}
    _refuse_unknown(of, shards, current)
    orphans = [name for shard in current.layout.shards if shard.primary in names for name in shard.replicas]
    if of:
        for index, name in enumerate([*names, *orphans]):
            shards[of[index % len(of)]].append(name)
    else:
        _attach(current, shards, [*names, *orphans])
    return make_layout(
        Shard(shard.primary, shard.slots, tuple(shards.get(shard.primary, shard.replicas)))
        for shard in current.layout.shards
        if shard.primary not in names
    )


def without(current: PlacedLayout, leaving: Sequence[str], *, replicas: int, fewer: bool = False) -> Layout:
    """Return the layout without the `leaving` nodes.

    The slots of leaving primaries move to the remaining primaries, and their replicas to the shards with the fewest
    replicas. A primary that would be left with fewer than `replicas` gets spares from primaries that have more. Raises
    `Conflict` if there are not enough, unless `allow_fewer` is set.
    """
    staying = [shard for shard in current.layout.shards if shard.primary not in leaving]
    if not any(shard.slots for shard in staying):
        raise _last_primary_error(current.layout, leaving)
    homes = {shard.primary: [n for n in shard.replicas if n not in leaving] for shard in staying}
    orphans = [
        name
        for shard in current.layout.shards
        if shard.primary in leaving
        for name in shard.replicas
        if name not in leaving
    ]
    # A replica of a primary without slots would protect nothing.
    serving = {shard.primary: homes[shard.primary] for shard in staying if shard.slots}
    # Primaries with more replicas than they should have give some to those with fewer.
    short = sum(max(0, replicas - len(found)) for found in serving.values()) - len(orphans)
    spare = _take_spare(current, serving, replicas, short)
    _attach(current, serving, sorted([*orphans, *spare], key=current.rank))
    if not fewer:
        _refuse_too_few_replicas(current.layout, serving, replicas)
    owned = {shard.primary: count(shard.slots) for shard in current.layout.shards}
    weights = {name: Fraction(0 if name in leaving else number) for name, number in owned.items()}
    spread = moved(current.layout, moves_to(current.layout, shares(owned, weights)))
    slots = {shard.primary: shard.slots for shard in spread.shards}
    return make_layout(Shard(primary, slots[primary], tuple(found)) for primary, found in homes.items())


def _last_primary_error(layout: Layout, leaving: Sequence[str]) -> Conflict:
    successors = [name for shard in layout.shards if shard.slots for name in shard.nodes if name not in leaving]
    if successors:
        hint = f"make a replica the primary first: `valkey-bootstrap failover {successors[0]}`"
    else:
        hint = "remove fewer nodes, or the whole cluster with `valkey-bootstrap delete CLUSTER`"
    message = f"without {listing(leaving)} the cluster would have no primary with slots"
    return Conflict(message, code="last-primary", hint=hint)


def _refuse_too_few_replicas(now: Layout, planned: Mapping[str, Sequence[str]], replicas: int) -> None:
    """Raise `Conflict` if a primary would have fewer replicas than `replicas`, and also fewer than it has now."""
    had = {shard.primary: len(shard.replicas) for shard in now.shards}
    worse = {primary: len(found) for primary, found in planned.items() if len(found) < min(had[primary], replicas)}
    if not worse:
        return
    primary, number = next(iter(worse.items()))
    add = f"`valkey-bootstrap add-node --replica-of {primary}`"
    raise Conflict(
        f"{primary} would be left with {plural(number, 'replica')}, but each primary should have {replicas}",
        code="too-few-replicas",
        hint=f"add a replica first: {add}; or allow fewer with --fewer-replicas",
        nodes={name: plural(number, "replica") for name, number in worse.items()},
    )


def moved(layout: Layout, moves: Iterable[SlotMove]) -> Layout:
    owned = {shard.primary: shard.slots for shard in layout.shards}
    for move in moves:
        owned[move.source] = common(owned[move.source], gaps(move.slots))
        owned[move.target] = union((*owned[move.target], *move.slots))
    return make_layout(Shard(shard.primary, union(owned[shard.primary]), shard.replicas) for shard in layout.shards)


def moves_between(now: Layout, goal: Layout) -> tuple[SlotMove, ...]:
    """Return the slot moves that are needed to reach `goal` from the current layout, after any failovers.

    Failovers come first, because they move no slots: a replica that is a primary in the goal inherits the slots of its
    shard when promoted (see `primary_after_failover`). Slots that currently have no owner are omitted.
    """
    wanted = {shard.primary: shard.slots for shard in goal.shards}
    moves: list[SlotMove] = []
    for shard in now.shards:
        source = successor(shard, goal)
        given = common(shard.slots, gaps(wanted.get(source, ())))
        if not given:
            continue
        for target, target_slots in wanted.items():
            slots = common(given, target_slots)
            if slots:
                moves.append(SlotMove(source, target, slots))
    return tuple(sorted(moves, key=lambda move: move.slots))


def successor(shard: Shard, goal: Layout) -> str:
    """Return the node that owns a shard's slots after the failovers, before any slot moves.

    - If the shard's primary is also a primary in the goal, it keeps the slots.
    - Otherwise a replica that is a primary in the goal is promoted. If there are several, it is the one that owns the
      most of these slots in the goal.
    - If no node of the shard is a primary in the goal, the current primary keeps the slots until they move.
    """
    leading = {each.primary: each.slots for each in goal.shards if each.primary in shard.nodes}
    if shard.primary in leading or not leading:
        return shard.primary
    mine = expand(shard.slots)
    return min(leading, key=lambda name: (-len(mine & expand(leading[name])), name))


def changes(now: Layout, goal: Layout) -> tuple[Change, ...]:
    """Return what changes for each node: first the nodes that join, then those that change, then those that leave."""
    before, after = dict(_roles(now)), dict(_roles(goal))
    found = [Change("+", name, text) for name, text in after.items() if name not in before]
    found += [
        Change("~", name, f"{before[name]} -> {text}") for name, text in after.items() if before.get(name, text) != text
    ]
    return (*found, *(Change("-", name, text) for name, text in before.items() if name not in after))


def _roles(layout: Layout) -> Iterator[tuple[str, str]]:
    for shard in layout.shards:
        yield shard.primary, f"primary of {plural(count(shard.slots), 'slot')}"
    for shard in layout.shards:
        for name in shard.replicas:
            yield name, f"replica of {shard.primary}"


def _leaders(current: PlacedLayout, members: Sequence[str], primaries: int) -> dict[str, Shard | None]:
    """Map each primary of the new layout to the existing shard that it inherits, or to None for a new shard."""
    order = {name: index for index, name in enumerate(members)}
    continued: dict[str, Shard] = {}
    for shard in current.layout.shards:
        kept = sorted((name for name in shard.nodes if name in order), key=order.__getitem__)
        if shard.slots and kept:
            leader = shard.primary if shard.primary in order else kept[0]
            continued[leader] = shard
    kept_leaders = sorted(continued, key=order.__getitem__)[:primaries]
    leaders: dict[str, Shard | None] = {name: continued[name] for name in kept_leaders}
    kept_shards = [continued[name] for name in kept_leaders]
    free = [name for name in members if not any(name in shard.nodes for shard in kept_shards)]
    spare = {shard.primary: [n for n in members if n in shard.nodes and n not in leaders] for shard in kept_shards}
    while len(leaders) < primaries:
        # Members that belong to no shard become primaries first, then the last replica of the shard with the most.
        if free:
            name = free.pop(0)
        else:
            most_replicas = max(reversed(spare.values()), key=len)
            name = most_replicas.pop()
        leaders[name] = None
    return {name: leaders[name] for name in sorted(leaders, key=order.__getitem__)}


def _replicas(
    current: PlacedLayout, members: Sequence[str], leaders: Mapping[str, Shard | None]
) -> dict[str, list[str]]:
    """Return the replicas of each primary. They are spread evenly, and stay in their shards where possible."""
    found = {
        leader: [name for name in members if shard and name in shard.nodes and name not in leaders]
        for leader, shard in leaders.items()
    }
    share, extra = divmod(len(members) - len(leaders), len(leaders))
    for leader in sorted(found, key=lambda leader: len(found[leader]), reverse=True):
        names = found[leader]
        allowed = share + 1 if extra > 0 else share
        while len(names) > allowed:
            _pop_closest(current, leader, names)
        if len(names) > share:
            extra -= 1
    settled = {*leaders, *(name for names in found.values() for name in names)}
    _attach(current, found, [name for name in members if name not in settled])
    return found


def _take_spare(current: PlacedLayout, shards: Mapping[str, list[str]], replicas: int, number: int) -> list[str]:
    """Remove and return up to `limit` replicas from primaries that have more than `replicas`."""
    taken: list[str] = []
    while len(taken) < number:
        giver = max(shards, key=lambda primary: (len(shards[primary]), current.rank(primary)))
        if len(shards[giver]) <= replicas:
            break
        taken.append(_pop_closest(current, giver, shards[giver]))
    return taken


def _pop_closest(current: PlacedLayout, primary: str, replicas: list[str]) -> str:
    """Remove and return the replica most closely colocated with its primary, since both could fail together."""
    place = current.places[primary]
    name = max(replicas, key=lambda name: (clash(current.places[name], place), current.rank(name)))
    replicas.remove(name)
    return name


def _attach(current: PlacedLayout, shards: Mapping[str, list[str]], names: Sequence[str]) -> None:
    """Add replicas to `shards`, which maps each primary to its replicas. See `placement.place_replicas`."""
    places = current.places
    primaries = sorted(shards, key=current.rank)
    present = [[places[name] for name in (primary, *shards[primary])] for primary in primaries]
    for name, at in zip(names, attach(present, [places[name] for name in names]), strict=True):
        shards[primaries[at]].append(name)


def _spread(
    current: PlacedLayout, leaders: Collection[str], homes: Mapping[str, Shard]
) -> dict[str, tuple[SlotRange, ...]]:
    """Return the slots of each primary in the new layout.

    A primary keeps the slots of the shard that it inherits, unless any primary deviates from its share by more than the
    threshold. In that case, all primaries are rebalanced.
    """
    continued = {shard.primary for shard in homes.values()}
    inherited = {leader: shard.slots for leader, shard in homes.items()}
    new_shards = [Shard(leader, inherited.get(leader, ())) for leader in leaders]
    # Removed shards give up all their slots. The suffix keeps their names distinct from those of the new primaries.
    ended = [
        Shard(f"{shard.primary}\0", shard.slots)
        for shard in current.layout.shards
        if shard.primary not in continued and shard.slots
    ]
    layout = make_layout([*new_shards, *ended])
    layout = moved(layout, rebalance(layout, {shard.primary: Fraction(0) for shard in ended}))
    return {shard.primary: shard.slots for shard in layout.shards if shard.primary in leaders}


def _refuse_unknown(of: Sequence[str], shards: Collection[str], current: PlacedLayout) -> None:
    for name in of:
        if name in shards:
            continue
        home = current.layout.shard_of(name)
        what = "a node without slots"
        if home and home.primary != name:
            what = f"a replica of {home.primary}"
        raise UsageError(
            f"{name} cannot get replicas: it is {what}",
            code="not-a-primary",
            hint=f"choose from the primaries: {listing(list(shards), 12)}",
        )
