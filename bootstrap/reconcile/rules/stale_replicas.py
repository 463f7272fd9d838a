"""Decides which frozen or disconnected replicas are restarted instead of woken, so that they win no election.

A replica is restarted only if another node has newer data. Any other replica may hold the last copy in memory.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from valkey_bootstrap.reconcile.rules.data_files import DataFiles


@dataclass(frozen=True, slots=True)
class FailedShard:
    """A shard whose primary is stopped, frozen or disconnected.

    Args:
        primary: its last primary.
        replicas: its other nodes that are frozen or disconnected.
        running: the nodes that have their keys in memory.
        aofs: the AOF of each of its failed nodes. Empty if the cluster has no AOF.
        lost_since: when faults made nodes fail. A node that a signal or `docker pause` has suspended is not listed.
    """

    primary: str
    replicas: Sequence[str]
    running: Collection[str]
    aofs: Mapping[str, DataFiles]
    lost_since: Mapping[str, float]


def stale_replicas(shard: FailedShard, names: Collection[str]) -> dict[str, str]:
    """Return replica -> a node with newer data, for a command that starts, wakes or stops the named nodes."""
    affected = [replica for replica in shard.replicas if replica in names or shard.primary in names]
    if shard.primary in shard.running:
        return {replica: shard.primary for replica in affected if _is_behind_running_primary(shard, replica, names)}
    return {replica: newer for replica in affected if (newer := _stopped_node_ahead_of(shard, replica))}


def _is_behind_running_primary(shard: FailedShard, replica: str, names: Collection[str]) -> bool:
    # Case 1: the replica failed with its primary, or later.
    since = shard.lost_since
    if replica in since and shard.primary in since and since[replica] >= since[shard.primary]:
        return False

    # Case 2: both return, so the primary's keys are all that is needed.
    if replica in names and shard.primary in names:
        return True

    # Case 3: the primary stays unavailable, or is about to stop. Only an AOF shows that the replica has missed writes.
    return bool(shard.aofs) and shard.aofs[shard.primary].is_ahead_of(shard.aofs[replica])


def _stopped_node_ahead_of(shard: FailedShard, replica: str) -> str | None:
    if not shard.aofs:
        return None
    own = shard.aofs[replica]

    # Case 1: the primary wrote last. It has not if a power cut has truncated its AOF, or `CONFIG SET` turned it off.
    primary = shard.aofs[shard.primary]
    if primary.usable and not own.is_ahead_of(primary):
        return shard.primary

    # Case 2: the primary has lost its data, and a stopped replica has received more of it.
    stopped = {name: files for name, files in shard.aofs.items() if name not in shard.running and files.has_data}
    ahead = [name for name, files in stopped.items() if files.is_ahead_of(own)]
    return ahead[0] if ahead and not primary.intact else None
