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
from valkey_bootstrap.planning.failure_domains import FailureDomain
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.moves import SlotMove, rebalance
from valkey_bootstrap.planning.placement import colocation_cost, place_replicas
from valkey_bootstrap.planning.slots import SLOTS, SlotRange, common, count, expand, gaps, union
from valkey_bootstrap.text import listing, plural


@dataclass(frozen=True, slots=True)
class PlacedLayout:
    """The current layout, and the failure domains of its existing and joining nodes in index order."""

    layout: Layout
    domains: Mapping[str, FailureDomain]

    def rank(self, name: str) -> int:
        return list(self.domains).index(name)


@dataclass(frozen=True, slots=True)
class Change:
    """What happens to one node: it joins (+), changes its role or slots (~), or leaves (-)."""

    sign: Literal["+", "~", "-"]
    node: str
    text: str
    address: str = ""

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        actions = {"+": "add", "~": "change", "-": "remove"}
        return {"action": actions[self.sign], "node": self.node, "text": self.text, "address": self.address or None}


def scale_layout(current: PlacedLayout, members: Sequence[str], primaries: int) -> Layout:
    """Return the layout for `members`, passed in index order, with this number of primaries.

    - Primaries stay primaries where possible.
    - If the primary of a shard leaves, one of its replicas is promoted. That moves no slots.
    - If there are too many primaries, those with the highest indexes give up their slots.
    - If there are too few primaries, members that belong to no shard become primaries first, followed by replicas from
      the shards with the most replicas.
    - Replicas stay in their shards, unless other shards have fewer.
    - Slots move only if a primary deviates from its share by more than `moves.REBALANCE_THRESHOLD`.
    """
    new_primaries = _choose_primaries(current, members, primaries)
    kept_shards = {name: shard for name, shard in new_primaries.items() if shard is not None}
    replicas = _distribute_replicas(current, members, new_primaries)
    slots = _balance_slots(current, list(new_primaries), kept_shards)
    return make_layout(Shard(name, slots[name], tuple(replicas[name])) for name in new_primaries)


def with_primaries(current: PlacedLayout, names: Sequence[str]) -> Layout:
    """Return the layout with additional primaries, which may include existing primaries without slots.

    Each new primary gets an average share of the slots. The others contribute in proportion to what they own.
    """
    old = {shard.primary: count(shard.slots) for shard in current.layout.shards if shard.primary not in names}
    weights = {name: Fraction(slots) for name, slots in old.items()}
    owner_count = sum(slots > 0 for slots in old.values()) or 1
    weights |= dict.fromkeys(names, Fraction(sum(old.values()) or SLOTS, owner_count))
    shards = [shard for shard in current.layout.shards if shard.primary not in names]
    new_shards = [current.layout.shard_of(name) or Shard(name, ()) for name in names]
    grown = make_layout([*shards, *new_shards])
    return apply_moves(grown, rebalance(grown, weights, threshold=Fraction(0)))


def with_replicas(current: PlacedLayout, names: Sequence[str], primaries: Sequence[str] = ()) -> Layout:
    """Return the layout with additional replicas, assigned round-robin to `primaries`, or else where they fit best.

    The new replicas may include existing primaries without slots, whose own replicas are then reassigned too.
    """
    shards = {shard.primary: list(shard.replicas) for shard in current.layout.shards if shard.slots}
    _require_slot_owners(primaries, shards, current)
    orphans = [name for shard in current.layout.shards if shard.primary in names for name in shard.replicas]
    if primaries:
        for index, name in enumerate([*names, *orphans]):
            shards[primaries[index % len(primaries)]].append(name)
    else:
        _attach_replicas(current, shards, [*names, *orphans])
    return make_layout(
        Shard(shard.primary, shard.slots, tuple(shards.get(shard.primary, shard.replicas)))
        for shard in current.layout.shards
        if shard.primary not in names
    )


def without_nodes(current: PlacedLayout, leaving: Sequence[str], *, replicas: int, allow_fewer: bool = False) -> Layout:
    """Return the layout without the `leaving` nodes.

    The slots of leaving primaries move to the remaining primaries, and their replicas to the shards with the fewest
    replicas. A primary that would be left with fewer than `replicas` gets spares from primaries that have more. Raises
    `Conflict` if there are not enough, unless `allow_fewer` is set.
    """
    staying = [shard for shard in current.layout.shards if shard.primary not in leaving]
    if not any(shard.slots for shard in staying):
        raise _last_primary_error(current.layout, leaving)
    replicas_of = {shard.primary: [n for n in shard.replicas if n not in leaving] for shard in staying}
    orphans = [
        name
        for shard in current.layout.shards
        if shard.primary in leaving
        for name in shard.replicas
        if name not in leaving
    ]
    # A replica of a primary without slots would protect nothing.
    serving = {shard.primary: replicas_of[shard.primary] for shard in staying if shard.slots}
    # Primaries with more replicas than they should have give some to those with fewer.
    shortfall = sum(max(0, replicas - len(names)) for names in serving.values()) - len(orphans)
    spare = _take_spare_replicas(current, serving, replicas, shortfall)
    _attach_replicas(current, serving, sorted([*orphans, *spare], key=current.rank))
    if not allow_fewer:
        _check_replica_counts(current.layout, serving, replicas)
    owned = {shard.primary: count(shard.slots) for shard in current.layout.shards}
    weights = {name: Fraction(0 if name in leaving else slot_count) for name, slot_count in owned.items()}
    rebalanced = apply_moves(current.layout, rebalance(current.layout, weights, threshold=Fraction(0)))
    slots = {shard.primary: shard.slots for shard in rebalanced.shards}
    return make_layout(Shard(primary, slots[primary], tuple(names)) for primary, names in replicas_of.items())


def _last_primary_error(layout: Layout, leaving: Sequence[str]) -> Conflict:
    successors = [name for shard in layout.shards if shard.slots for name in shard.nodes if name not in leaving]
    if successors:
        hint = f"promote a replica first: `valkey-bootstrap failover {successors[0]}`"
    else:
        hint = "remove fewer nodes, or the whole cluster with `valkey-bootstrap delete CLUSTER`"
    message = f"without {listing(leaving)} the cluster would have no primary with slots"
    return Conflict(message, code="last-primary", hint=hint)


def _check_replica_counts(current: Layout, planned: Mapping[str, Sequence[str]], replicas: int) -> None:
    """Raise `Conflict` if a primary would have fewer replicas than `replicas`, and also fewer than it has now."""
    before = {shard.primary: len(shard.replicas) for shard in current.shards}
    degraded = {
        primary: len(names) for primary, names in planned.items() if len(names) < min(before[primary], replicas)
    }
    if not degraded:
        return
    primary, remaining = next(iter(degraded.items()))
    add_command = f"`valkey-bootstrap add-node --replica-of {primary}`"
    raise Conflict(
        f"{primary} would be left with {plural(remaining, 'replica')}, but each primary should have {replicas}",
        code="too-few-replicas",
        hint=f"add a replica first: {add_command}; or allow fewer with --fewer-replicas",
        nodes={name: plural(remaining, "replica") for name, remaining in degraded.items()},
    )


def apply_moves(layout: Layout, moves: Iterable[SlotMove]) -> Layout:
    owned = {shard.primary: shard.slots for shard in layout.shards}
    for move in moves:
        owned[move.source] = common(owned[move.source], gaps(move.slots))
        owned[move.target] = union((*owned[move.target], *move.slots))
    return make_layout(Shard(shard.primary, union(owned[shard.primary]), shard.replicas) for shard in layout.shards)


def moves_between(current: Layout, goal: Layout) -> tuple[SlotMove, ...]:
    """Return the slot moves that are needed to reach `goal` from the current layout, after any failovers.

    Failovers come first, because they move no slots: a replica that is a primary in the goal inherits the slots of its
    shard when promoted (see `primary_after_failover`). Slots that currently have no owner are omitted.
    """
    goal_slots = {shard.primary: shard.slots for shard in goal.shards}
    moves: list[SlotMove] = []
    for shard in current.shards:
        source = primary_after_failover(shard, goal)
        outgoing = common(shard.slots, gaps(goal_slots.get(source, ())))
        if not outgoing:
            continue
        for target, target_slots in goal_slots.items():
            slots = common(outgoing, target_slots)
            if slots:
                moves.append(SlotMove(source, target, slots))
    return tuple(sorted(moves, key=lambda move: move.slots))


def primary_after_failover(shard: Shard, goal: Layout) -> str:
    """Return the node that owns a shard's slots after the failovers, before any slot moves.

    - If the shard's primary is also a primary in the goal, it keeps the slots.
    - Otherwise a replica that is a primary in the goal is promoted. If there are several, it is the one that owns the
      most of these slots in the goal.
    - If no node of the shard is a primary in the goal, the current primary keeps the slots until they move.
    """
    candidates = {planned.primary: planned.slots for planned in goal.shards if planned.primary in shard.nodes}
    if shard.primary in candidates or not candidates:
        return shard.primary
    slots = expand(shard.slots)
    return min(candidates, key=lambda name: (-len(slots & expand(candidates[name])), name))


def diff_layouts(current: Layout, goal: Layout) -> tuple[Change, ...]:
    """Return what changes for each node: first the nodes that join, then those that change, then those that leave."""
    before, after = dict(_describe_roles(current)), dict(_describe_roles(goal))
    changes = [Change("+", name, role) for name, role in after.items() if name not in before]
    changes += [
        Change("~", name, f"{before[name]} -> {role}") for name, role in after.items() if before.get(name, role) != role
    ]
    return (*changes, *(Change("-", name, role) for name, role in before.items() if name not in after))


def _describe_roles(layout: Layout) -> Iterator[tuple[str, str]]:
    for shard in layout.shards:
        yield shard.primary, f"primary of {plural(count(shard.slots), 'slot')}"
    for shard in layout.shards:
        for name in shard.replicas:
            yield name, f"replica of {shard.primary}"


def _choose_primaries(current: PlacedLayout, members: Sequence[str], primaries: int) -> dict[str, Shard | None]:
    """Map each primary of the new layout to the existing shard that it inherits, or to None for a new shard."""
    order = {name: index for index, name in enumerate(members)}
    inherited: dict[str, Shard] = {}
    for shard in current.layout.shards:
        kept = sorted((name for name in shard.nodes if name in order), key=order.__getitem__)
        if shard.slots and kept:
            primary = shard.primary if shard.primary in order else kept[0]
            inherited[primary] = shard
    kept_primaries = sorted(inherited, key=order.__getitem__)[:primaries]
    chosen: dict[str, Shard | None] = {name: inherited[name] for name in kept_primaries}
    kept_shards = [inherited[name] for name in kept_primaries]
    unassigned = [name for name in members if not any(name in shard.nodes for shard in kept_shards)]
    spare = {shard.primary: [n for n in members if n in shard.nodes and n not in chosen] for shard in kept_shards}
    while len(chosen) < primaries:
        # Members that belong to no shard become primaries first, then the last replica of the shard with the most.
        if unassigned:
            name = unassigned.pop(0)
        else:
            most_replicas = max(reversed(spare.values()), key=len)
            name = most_replicas.pop()
        chosen[name] = None
    return {name: chosen[name] for name in sorted(chosen, key=order.__getitem__)}


def _distribute_replicas(
    current: PlacedLayout, members: Sequence[str], primaries: Mapping[str, Shard | None]
) -> dict[str, list[str]]:
    """Return the replicas of each primary. They are spread evenly, and stay in their shards where possible."""
    replicas = {
        primary: [name for name in members if shard and name in shard.nodes and name not in primaries]
        for primary, shard in primaries.items()
    }
    share, extra = divmod(len(members) - len(primaries), len(primaries))
    for primary in sorted(replicas, key=lambda primary: len(replicas[primary]), reverse=True):
        names = replicas[primary]
        allowed = share + 1 if extra > 0 else share
        while len(names) > allowed:
            _pop_closest(current, primary, names)
        if len(names) > share:
            extra -= 1
    assigned = {*primaries, *(name for names in replicas.values() for name in names)}
    _attach_replicas(current, replicas, [name for name in members if name not in assigned])
    return replicas


def _take_spare_replicas(
    current: PlacedLayout, shards: Mapping[str, list[str]], replicas: int, limit: int
) -> list[str]:
    """Remove and return up to `limit` replicas from primaries that have more than `replicas`."""
    taken: list[str] = []
    while len(taken) < limit:
        donor = max(shards, key=lambda primary: (len(shards[primary]), current.rank(primary)))
        if len(shards[donor]) <= replicas:
            break
        taken.append(_pop_closest(current, donor, shards[donor]))
    return taken


def _pop_closest(current: PlacedLayout, primary: str, replicas: list[str]) -> str:
    """Remove and return the replica most closely colocated with its primary, since both could fail together."""
    domain = current.domains[primary]
    name = max(replicas, key=lambda name: (colocation_cost(current.domains[name], domain), current.rank(name)))
    replicas.remove(name)
    return name


def _attach_replicas(current: PlacedLayout, shards: Mapping[str, list[str]], names: Sequence[str]) -> None:
    """Add replicas to `shards`, which maps each primary to its replicas. See `placement.place_replicas`."""
    domains = current.domains
    primaries = sorted(shards, key=current.rank)
    existing = [[domains[name] for name in (primary, *shards[primary])] for primary in primaries]
    for name, index in zip(names, place_replicas(existing, [domains[name] for name in names]), strict=True):
        shards[primaries[index]].append(name)


def _balance_slots(
    current: PlacedLayout, primaries: Collection[str], kept_shards: Mapping[str, Shard]
) -> dict[str, tuple[SlotRange, ...]]:
    """Return the slots of each primary in the new layout.

    A primary keeps the slots of the shard that it inherits, unless any primary deviates from its share by more than the
    threshold. In that case, all primaries are rebalanced.
    """
    kept_primaries = {shard.primary for shard in kept_shards.values()}
    inherited = {name: shard.slots for name, shard in kept_shards.items()}
    new_shards = [Shard(name, inherited.get(name, ())) for name in primaries]
    # Removed shards give up all their slots. The suffix keeps their names distinct from those of the new primaries.
    removed = [
        Shard(f"{shard.primary}\0", shard.slots)
        for shard in current.layout.shards
        if shard.primary not in kept_primaries and shard.slots
    ]
    layout = make_layout([*new_shards, *removed])
    layout = apply_moves(layout, rebalance(layout, {shard.primary: Fraction(0) for shard in removed}))
    return {shard.primary: shard.slots for shard in layout.shards if shard.primary in primaries}


def _require_slot_owners(names: Sequence[str], shards: Collection[str], current: PlacedLayout) -> None:
    for name in names:
        if name in shards:
            continue
        shard = current.layout.shard_of(name)
        role = "a node without slots"
        if shard and shard.primary != name:
            role = f"a replica of {shard.primary}"
        raise UsageError(
            f"{name} cannot have replicas: it is {role}",
            code="not-a-primary",
            hint=f"choose from the primaries: {listing(list(shards), 12)}",
        )
