"""Decides which copy of a shard counts at a start, if servers keep their keys only in snapshots.

A replica takes whatever its primary has. But after a crash, the primary's snapshot may be older than the replica's.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from valkey_bootstrap.data.snapshot_head import UNKNOWN_MOMENT, SnapshotHead
from valkey_bootstrap.planning.slots import common
from valkey_bootstrap.reconcile.rules.returning import Claim
from valkey_bootstrap.reconcile.rules.views import NodeView


class Copy(NamedTuple):
    """The files of a server that is stopped, or was not in sync since its start. `head` is None without a snapshot."""

    claim: Claim
    head: SnapshotHead | None


class Rival(NamedTuple):
    """A snapshot that is about to be replaced, and may have writes that the copy of the `leader` lacks."""

    node: str
    head: SnapshotHead
    leader: str


@dataclass(frozen=True, slots=True)
class Choice:
    """What has to happen before servers start.

    Args:
        outdated: the nodes that start only after a replica with a later copy has taken over.
        rivals: the snapshots that are kept under another name.
    """

    outdated: frozenset[str]
    rivals: tuple[Rival, ...]


def choose_copies(copies: Mapping[str, Copy], starting: Collection[str], nodes: Mapping[str, NodeView]) -> Choice:
    """Compare the copies of shards in which servers start. `nodes` are the running primaries and synced replicas."""
    outdated: set[str] = set()
    rivals = list(_ahead_of_running(copies, starting, nodes))
    for primary in returning_primaries(copies, starting, nodes):
        shard = {name: copy for name, copy in copies.items() if common(copy.claim.slots, copies[primary].claim.slots)}
        leader = _latest(primary, shard)
        if leader != primary:
            outdated |= shard.keys() - {leader}
        for name, copy in shard.items():
            if name != leader and copy.head and copy.head.has_data and not _contains(shard[leader].head, copy.head):
                rivals.append(Rival(name, copy.head, leader))
    return Choice(frozenset(outdated), tuple(rivals))


def _running_copies(claim: Claim, nodes: Mapping[str, NodeView]) -> list[str]:
    """Return the running nodes of a shard."""
    primaries = {name: view.peers.get(view.myself.primary or view.id) for name, view in nodes.items()}
    return [name for name, primary in primaries.items() if primary and common(primary.slots, claim.slots)]


def _ahead_of_running(
    copies: Mapping[str, Copy], starting: Collection[str], nodes: Mapping[str, NodeView]
) -> Iterator[Rival]:
    """Yield the snapshots that have come further than their running shard. Its primary may have restarted empty."""
    for name, (claim, head) in copies.items():
        running = _running_copies(claim, nodes)
        if name in starting and running and head and head.has_data:
            furthest = max(running, key=lambda other: nodes[other].offset)
            if head.offset > nodes[furthest].offset:
                yield Rival(name, head, furthest)


def returning_primaries(
    copies: Mapping[str, Copy], starting: Collection[str], nodes: Mapping[str, NodeView]
) -> Iterator[str]:
    """Yield the starting nodes that will have their slots again: no node of their shard runs, or has replaced them."""
    for name, (claim, _) in copies.items():
        replaced = any(other.epoch > claim.epoch and common(other.slots, claim.slots) for other, _ in copies.values())
        if name in starting and claim.epoch and claim.slots and not replaced and not _running_copies(claim, nodes):
            yield name


def _latest(primary: str, shard: Mapping[str, Copy]) -> str:
    """Return the node that leads: the primary, unless a replica has a later snapshot."""
    latest = primary
    for name, (claim, head) in shard.items():
        # A former primary cannot take over. It becomes a replica when it hears of its successor.
        if head and not claim.epoch and _is_later(head, shard[latest].head):
            latest = name
    return latest


def _is_later(head: SnapshotHead, other: SnapshotHead | None) -> bool:
    # Case 1: the other server has never saved, or its file was deleted. Had it been emptied, it would have saved that.
    if other is None:
        return head.has_data
    # Case 2: both have the same history, so the offsets prove the order.
    if head.history and head.history == other.history:
        return head.offset > other.offset
    # Case 3: a primary has started or changed in between. This is no proof, so the other snapshot is kept.
    is_known = other != UNKNOWN_MOMENT
    return is_known and head.has_data and head.offset > other.offset and head.saved_at > other.saved_at


def _contains(head: SnapshotHead | None, other: SnapshotHead) -> bool:
    """Return whether a snapshot provably has all writes of another one."""
    return head is not None and head.history == other.history != "" and head.offset >= other.offset
