"""Estimates whether the keys of moving slots fit into the memory of their new primaries."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.slots import SlotRange, common, count, expand
from valkey_bootstrap.reconcile.rules.keyspace_stats import KeyspaceStats, NodeStats, primary_stats

_ERROR_MARGIN = 1.05
"""The factor by which an estimate must exceed a limit. Estimates assume that a primary's keys are equal in size."""

KeyCounts = Mapping[int, int]
"""Slot -> how many keys it has."""


class Overflow(NamedTuple):
    """A primary whose keys would exceed its memory limit."""

    node: str
    keys: int
    needed: int
    limit: int


def find_overflows(
    goal: Layout, limits: Mapping[str, int], keyspace: KeyspaceStats, key_counts: KeyCounts
) -> Iterator[Overflow]:
    """Yield the primaries of a new layout whose keys clearly will not fit.

    Args:
        limits: the memory limit in bytes of each primary that receives slots and has a limit.
        key_counts: the counts for all slots of the current primaries that lose slots.
    """
    for shard in goal.shards:
        sources = {name: stats for name, stats in primary_stats(keyspace).items() if common(stats.slots, shard.slots)}
        if shard.primary not in limits or not sources:
            continue
        keys = 0.0
        key_bytes = 0.0
        for stats in sources.values():
            share = _share_of_keys(stats, common(stats.slots, shard.slots), key_counts)
            keys += share * stats.usage.keys
            key_bytes += share * stats.usage.key_bytes
        current = sources.get(shard.primary)
        incoming = key_bytes - (current.usage.key_bytes if current else 0)
        if incoming <= 0:
            continue
        # Assume that a new primary resembles the others, but has no backlog yet.
        reference = current or next(iter(sources.values()))
        backlog = float(current.usage.backlog_bytes if current else 0)
        if shard.replicas or backlog:
            # The keys pass through the backlog on their way to the replicas.
            backlog = min(reference.max_backlog, backlog + incoming)
        needed = round(reference.usage.bytes_without_keys(max_backlog=0) + backlog + key_bytes)
        if needed > limits[shard.primary] * _ERROR_MARGIN:
            yield Overflow(shard.primary, round(keys), needed, limits[shard.primary])


def may_evict(target: NodeStats, sources: Iterable[NodeStats]) -> bool:
    """Return whether a primary might evict keys if it got all keys of these sources, and held them in its backlog."""
    peak_bytes = target.usage.used_bytes + 2 * sum(source.usage.key_bytes for source in sources)
    return target.policy != "noeviction" and 0 < target.limit < peak_bytes


def _share_of_keys(stats: NodeStats, slots: tuple[SlotRange, ...], key_counts: KeyCounts) -> float:
    """Return the fraction of a primary's keys that are in `slots`."""
    counted = sum(key_counts.get(slot, 0) for slot in expand(stats.slots))
    if not counted:
        # Only database 0 is counted.
        return count(slots) / count(stats.slots)
    return sum(key_counts.get(slot, 0) for slot in expand(slots)) / counted
