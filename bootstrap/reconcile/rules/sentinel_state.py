"""Finds the last primary of servers without cluster mode, and checks that Sentinels will not choose another one.

The plan cannot tell it, since a failover outdates the plan. Nor can the servers' own configuration files, of which two
say "primary" after a failover.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from valkey_bootstrap.reconcile.rules.choose_primary import ShardState
from valkey_bootstrap.reconcile.rules.replication_views import SentinelView, ServerView, sentinels_of, servers_of
from valkey_bootstrap.reconcile.rules.views import Views


def last_primary(noted: str, answering: Mapping[str, ServerView]) -> str:
    """Return the last primary. `noted` has the highest epoch in the files of the Sentinels and in this tool's notes."""
    primaries = [name for name, view in answering.items() if view.follows is None]
    if noted in primaries:
        return noted
    # Another one may have taken over: in an election that was not finished, or by a user's commands. A primary that
    # was only started manually has neither a replica's history nor replicas.
    followed = {view.follows for view in answering.values() if view.link == "up"}
    successors = [name for name in primaries if answering[name].was_replica or name in followed]
    return max(successors, key=lambda name: (name in followed, answering[name].offset), default=noted)


def unproven_replicas(primary: str, shard: ShardState, starting: Collection[str]) -> list[str]:
    """Return the servers that would run without their primary, and were not in sync with it when it was lost.

    Sentinels promote such a replica, even an empty one, and prefer it to one whose link broke long ago. `starting` are
    the servers that are started or thawed now.
    """
    if primary in shard.answering or primary in starting:
        return []
    unsynced = [name for name, view in shard.answering.items() if not view.synced]
    return [*unsynced, *(name for name in starting if name not in shard.answering)]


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
    return (leader.name, leader.run) == (primary.id, primary.run_id) and not leader.faults
