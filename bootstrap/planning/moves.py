"""Plans slot moves between primaries. The result is deterministic, and moves as few slots as possible."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.slots import SLOTS, SlotRange, count, expand, format_ranges, merge, slots_text
from valkey_bootstrap.text import listing, plural

REBALANCE_THRESHOLD = Fraction(2)
"""The percentage by which a primary may deviate from its share before slots move (valkey-cli's --cluster-threshold)."""


@dataclass(frozen=True, slots=True)
class SlotMove:
    """The slots that migrate from one primary to another; `source` and `target` are node names."""

    source: str
    target: str
    slots: tuple[SlotRange, ...]

    @property
    def count(self) -> int:
        """The number of slots that move."""
        return count(self.slots)

    def __str__(self) -> str:
        return f"{self.source} to {self.target}: {plural(self.count, 'slot')} ({format_ranges(self.slots)})"


def split_move(move: SlotMove, max_slots: int) -> tuple[SlotMove, ...]:
    """Split a move into parts of at most `max_slots` slots, the lowest slots first."""
    slots = sorted(expand(move.slots))
    return tuple(
        replace(move, slots=merge(slots[start : start + max_slots])) for start in range(0, len(slots), max_slots)
    )


def slot_shares(owned: Mapping[str, int], weights: Mapping[str, Fraction]) -> dict[str, int]:
    """Return how many slots each primary should own, in proportion to its weight. The default weight is 1.

    Primaries with the largest remainders are rounded up. Ties go to those that own the most beyond their share, because
    that moves the fewest slots. Remaining ties are broken by the order of `owned`.
    """
    _check_primaries(weights, owned)
    all_weights = {name: weights.get(name, Fraction(1)) for name in owned}
    total = sum(all_weights.values(), Fraction(0))
    if total <= 0 or min(all_weights.values()) < 0:
        raise UsageError(
            "weights cannot be negative, and at least one must be greater than 0",
            code="bad-weight",
            hint="use numbers such as 1 or 0.5",
        )
    exact = {name: SLOTS * weight / total for name, weight in all_weights.items()}
    counts = {name: int(share) for name, share in exact.items()}

    def rounding_priority(name: str) -> tuple[Fraction, int]:
        return counts[name] - exact[name], counts[name] - owned[name]

    for name in sorted(owned, key=rounding_priority)[: SLOTS - sum(counts.values())]:
        counts[name] += 1
    return counts


def rebalance(
    layout: Layout, weights: Mapping[str, Fraction] | None = None, *, threshold: Fraction = REBALANCE_THRESHOLD
) -> tuple[SlotMove, ...]:
    """Return the moves that bring every primary to its share, or none if all are within `threshold` per cent of it.

    Every slot must have a primary. Primaries of weight 0 are always emptied.
    """
    owned = {shard.primary: count(shard.slots) for shard in layout.shards}
    desired = slot_shares(owned, weights or {})
    # Deviations are capped at 100 per cent, so that a threshold of 100 moves no slots.
    deviation = {name: min(abs(owned[name] - desired[name]), desired[name] or SLOTS) for name in owned}
    if all(deviation[name] * 100 <= threshold * desired[name] for name in owned):
        return ()
    return moves_to_counts(layout, desired)


def moves_to_counts(layout: Layout, desired: Mapping[str, int]) -> tuple[SlotMove, ...]:
    """Return the minimal moves that give each primary its `desired` number of slots (0 if omitted).

    A primary with too many slots gives up its highest ones, so that the remaining ones stay contiguous.
    """
    if sum(desired.values()) != layout.slots:
        raise ValueError(f"{sum(desired.values())} slots were requested, but there are {layout.slots}")
    surplus = {shard.primary: count(shard.slots) - desired.get(shard.primary, 0) for shard in layout.shards}
    outgoing = {
        shard.primary: sorted(expand(shard.slots))[-surplus[shard.primary] :]
        for shard in layout.shards
        if surplus[shard.primary] > 0
    }
    deficits = {name: -excess for name, excess in surplus.items() if excess < 0}
    return tuple(_distribute_slots(outgoing, deficits))


def reshard(layout: Layout, sources: Sequence[str], targets: Sequence[str], slot_count: int) -> tuple[SlotMove, ...]:
    """Return the moves of `slot_count` slots from `sources` (if empty, all other primaries) to `targets`.

    Sources contribute in proportion to the slots that they own, and targets receive equal shares.
    """
    owned = {shard.primary: shard.slots for shard in layout.shards}
    sources = list(dict.fromkeys(sources)) or [name for name in owned if name not in targets and owned[name]]
    targets = list(dict.fromkeys(targets))
    _check_names(owned, sources, targets)
    available = sum(count(owned[name]) for name in sources)
    if not 0 < slot_count <= available:
        hint = f"use a count from 1 to {available}"
        if not available:
            hint = "specify primaries that own slots with --from"
        raise UsageError(
            f"{plural(slot_count, 'slot')} cannot be moved: the source primaries own {available}",
            code="bad-slots",
            hint=hint,
        )
    exact = {name: Fraction(slot_count * count(owned[name]), available) for name in sources}
    quotas = {name: int(share) for name, share in exact.items()}
    by_remainder = sorted(sources, key=lambda name: quotas[name] - exact[name])
    for name in by_remainder[: slot_count - sum(quotas.values())]:
        quotas[name] += 1
    outgoing = {name: sorted(expand(owned[name]))[-quotas[name] :] for name in sources if quotas[name]}
    per_target, remainder = divmod(slot_count, len(targets))
    deficits = dict.fromkeys(targets, per_target)
    for name in targets[:remainder]:
        deficits[name] += 1
    return tuple(_distribute_slots(outgoing, deficits))


def move_slots(layout: Layout, slots: Iterable[int], target: str) -> tuple[SlotMove, ...]:
    """Return the moves that bring the given slots to one primary; slots that it owns already stay there."""
    owned = {shard.primary: expand(shard.slots) for shard in layout.shards}
    _check_names(owned, [], [target])
    requested = frozenset(slots)
    unowned = requested - frozenset().union(*owned.values())
    if unowned:
        raise UsageError(
            f"no primary owns {slots_text(unowned)}", code="bad-slots", hint="see `valkey-bootstrap doctor`"
        )
    by_source = {name: merge(requested & own_slots) for name, own_slots in owned.items() if name != target}
    return tuple(SlotMove(name, target, ranges) for name, ranges in by_source.items() if ranges)


def _check_names(owned: Mapping[str, object], sources: Sequence[str], targets: Sequence[str]) -> None:
    _check_primaries((*sources, *targets), owned)
    if not targets:
        raise UsageError(
            "no target primary was specified", code="no-target", hint="specify the primary that receives the slots"
        )
    both = [name for name in sources if name in targets]
    if both:
        raise UsageError(
            f"{listing(both)} cannot be both source and target",
            code="same-node",
            hint="choose a target that is not among the sources",
        )


def _check_primaries(names: Iterable[str], primaries: Collection[str]) -> None:
    unknown = [name for name in names if name not in primaries]
    if not unknown:
        return
    problem = "is not a primary" if len(unknown) == 1 else "are not primaries"
    raise UsageError(
        f"{listing(unknown)} {problem}",
        code="no-such-node",
        hint=f"choose from the primaries: {listing(list(primaries), 12)}",
    )


def _distribute_slots(outgoing: Mapping[str, Sequence[int]], deficits: Mapping[str, int]) -> Iterable[SlotMove]:
    """Yield the moves that cover every target's deficit. There are always fewer moves than sources plus targets."""
    needed = dict(deficits)
    for source, slots in outgoing.items():
        rest = list(slots)
        while rest:
            target = next(name for name, deficit in needed.items() if deficit)
            part, rest = rest[: needed[target]], rest[needed[target] :]
            needed[target] -= len(part)
            yield SlotMove(source, target, merge(part))
