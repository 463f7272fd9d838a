"""Estimates whether the keys of moving slots fit into the memory of their new primaries."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.slots import SlotRange, common, count, expand
from valkey_bootstrap.reconcile.rules.keyspace_stats import KeyspaceStats, NodeStats, leaders

_CLEARLY = 1.05
"""The factor by which an estimate must exceed a limit. Estimates assume that a primary's keys are equal in size."""

KeyCounts = Mapping[int, int]
"""Slot -> how many keys it has."""


class Overflow(NamedTuple):
    """A primary whose keys would exceed its memory limit."""

    node: str
    keys: int
    needed: int
    limit: int


def overflows(
    goal: Layout, limits: Mapping[str, int], census: KeyspaceStats, key_counts: KeyCounts
) -> Iterator[Overflow]:
    """Yield the primaries of a new layout whose keys clearly will not fit.

    Args:
        limits: the memory limit in bytes of each primary that receives slots and has a limit.
        key_counts: the counts for all slots of the current primaries that lose slots.
    """
    for shard in goal.shards:
        sources = {name: stock for name, stock in leaders(census).items() if common(stock.slots, shard.slots)}
        if shard.primary not in limits or not sources:
            continue
        keys = 0.0
        key_bytes = 0.0
        for stock in sources.values():
            share = _share_of_keys(stock, common(stock.slots, shard.slots), key_counts)
            keys += share * stock.usage.keys
            key_bytes += share * stock.usage.key_bytes
        present = sources.get(shard.primary)
        arriving = key_bytes - (present.usage.key_bytes if present else 0)
        if arriving <= 0:
            continue
        # Assume that a new primary resembles the others, but has no backlog yet.
        like = present or next(iter(sources.values()))
        backlog = float(present.usage.backlog_bytes if present else 0)
        if shard.replicas or backlog:
            # The keys pass through the backlog on their way to the replicas.
            backlog = min(like.most_backlog, backlog + arriving)
        needed = round(like.usage.bytes_without_keys(most_backlog=0) + backlog + key_bytes)
        if needed > limits[shard.primary] * _CLEARLY:
            yield Overflow(shard.primary, round(keys), needed, limits[shard.primary])


def may_evict(target: NodeStats, sources: Iterable[NodeStats]) -> bool:
    """Return whether a primary might evict keys if it got all keys of these sources, and held them in its backlog."""
    most_needed = target.usage.used_bytes + 2 * sum(source.usage.key_bytes for source in sources)
    return target.policy != "noeviction" and 0 < target.limit < most_needed


def _share_of_keys(stock: NodeStats, slots: tuple[SlotRange, ...], key_counts: KeyCounts) -> float:
    """Return the fraction of a primary's keys that are in `slots`."""
    counted = sum(key_counts.get(slot, 0) for slot in expand(stock.slots))
    if not counted:
        # Only database 0 is counted.
        return count(slots) / count(stock.slots)
    return sum(key_counts.get(slot, 0) for slot in expand(slots)) / counted
