"""Decides which server without cluster mode is the primary, when some of them or all have stopped or crashed.

A primary that starts with fewer keys than its replicas have takes these keys from them. So the choice must not go by
the plan, which a failover outdates; nor by replication offsets, which are 0 after a start; nor by the servers' own
configuration files, of which two say "primary" after a failover.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from valkey_bootstrap.reconcile.rules.replicated_views import SentinelView, ServerView, sentinels_of, servers_of
from valkey_bootstrap.reconcile.rules.topology import best_copy
from valkey_bootstrap.reconcile.rules.views import Views


@dataclass(frozen=True, slots=True)
class Candidates:
    """What is known of the servers.

    Args:
        noted: the primary with the highest epoch, in the files of the Sentinels and in this tool's own notes.
        answering: what the servers that answer report.
        silent: the servers that run and do not answer. They have their keys in memory.
        written: each server with data files -> when it wrote to them last.
        saves_every_write: whether the files of a primary have all that it has acknowledged.
    """

    noted: str
    answering: Mapping[str, ServerView]
    silent: Sequence[str]
    written: Mapping[str, float]
    saves_every_write: bool


def choose_primary(candidates: Candidates) -> str:  # noqa: PLR0911 - one for each case
    """Return the server that has to lead. The first case that applies decides."""
    noted = candidates.noted
    answering = candidates.answering
    primaries = [name for name, view in answering.items() if view.follows is None]

    # Case 1: the noted primary is at work.
    if noted in primaries:
        return noted

    # Case 2: another one has taken over: in an election that was not finished, or by a user's commands. A primary that
    # was only started by hand has neither a replica's history nor replicas.
    followed = {view.follows for view in answering.values() if view.link == "up"}
    successors = [name for name in primaries if answering[name].was_replica or name in followed]
    if successors:
        return max(successors, key=lambda name: (name in followed, answering[name].offset))

    # Case 3: the noted one has its keys in memory. It is frozen, or a hand-over to it was interrupted.
    if noted in candidates.silent or (noted in answering and answering[noted].synced):
        return noted

    # Case 4: its files have every write, even those that no replica has got.
    if noted in candidates.written and candidates.saves_every_write:
        return noted

    # Case 5: its files are gone or old, and replicas were in sync with it until it ended.
    in_sync = [name for name, view in answering.items() if view.follows is not None and view.synced]
    if in_sync:
        return best_copy(in_sync, answering)

    # Case 6: a frozen replica has keys that its files lack.
    for name in candidates.silent:
        if not (candidates.saves_every_write and name in candidates.written):
            return name

    # Case 7: the files decide. Those of the noted primary count, or else those that were written last.
    if noted in candidates.written or not candidates.written:
        return noted
    return max(candidates.written, key=lambda name: candidates.written[name])


def unproven_replicas(primary: str, candidates: Candidates, starting: Collection[str]) -> list[str]:
    """Return the servers that would run without their primary, and were not in sync with it when it was lost.

    Sentinels promote such a replica, even an empty one, and prefer it to one whose link broke long ago. `starting` are
    the servers that are started or thawed now.
    """
    if primary in candidates.answering or primary in starting:
        return []
    unsynced = [name for name, view in candidates.answering.items() if not view.synced]
    return [*unsynced, *(name for name in starting if name not in candidates.answering)]


def sentinels_are_calm(primary: str, views: Views, running: Collection[str]) -> bool:
    """Return whether a server is at work as the primary, and all `running` Sentinels watch it without a doubt.

    Otherwise they may begin a failover at any moment, or have one under way.
    """
    server = servers_of(views).get(primary)
    if server is None or server.follows is not None:
        return False
    sentinels = sentinels_of(views)
    return all(name in sentinels and _watches_calmly(sentinels[name], server) for name in running)


def _watches_calmly(sentinel: SentinelView, primary: ServerView) -> bool:
    leader = sentinel.leader
    if leader is None or sentinel.tilt:
        return False
    return (leader.name, leader.run) == (primary.id, primary.run) and not leader.faults
