"""Finds the last primary of servers without cluster mode, and checks that Sentinels will not choose another one.

The plan cannot identify the primary, since a failover makes it stale. Nor can the servers' configuration files: after a
failover, two of them describe a primary.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from valkey_bootstrap.reconcile.rules.choose_primary import ShardState
from valkey_bootstrap.reconcile.rules.replication_views import SentinelView, ServerView, sentinel_views, server_views
from valkey_bootstrap.reconcile.rules.views import Views


def last_primary(recorded: str, responding: Mapping[str, ServerView]) -> str:
    """Return the last primary. `recorded` has the highest epoch in the Sentinels' files and this tool's records."""
    primaries = [name for name, view in responding.items() if view.follows is None]
    if recorded in primaries:
        return recorded
    # Another server may have been promoted, by an unfinished election or by a user. A primary that was merely started
    # manually has neither a history as a replica nor replicas of its own.
    with_replicas = {view.follows for view in responding.values() if view.link == "up"}
    successors = [name for name in primaries if responding[name].was_replica or name in with_replicas]
    return max(successors, key=lambda name: (name in with_replicas, responding[name].offset), default=recorded)


def unsynced_replicas(primary: str, shard: ShardState, starting: Collection[str]) -> list[str]:
    """Return the servers that would run without their primary, and were not in sync with it when it was lost.

    Sentinels promote such a replica, even an empty one, and prefer it to one whose link broke long ago. `starting` are
    the servers that are being started or resumed.
    """
    if primary in shard.responding or primary in starting:
        return []
    unsynced = [name for name, view in shard.responding.items() if not view.synced]
    return [*unsynced, *(name for name in starting if name not in shard.responding)]


def all_agree_on(primary: str, views: Views) -> bool:
    """Return whether every responding server and Sentinel has this primary."""
    of_servers = {view.follows or name for name, view in server_views(views).items()}
    of_sentinels = {view.named for view in sentinel_views(views).values()}
    return of_servers | of_sentinels == {primary}


def are_sentinels_stable(primary: str, views: Views, running: Collection[str]) -> bool:
    """Return whether a server is acting as the primary, and all `running` Sentinels consider it healthy.

    Otherwise they may start a failover at any moment, or have one in progress.
    """
    server = server_views(views).get(primary)
    if server is None or server.follows is not None:
        return False
    sentinels = sentinel_views(views)
    return all(name in sentinels and _sees_healthy_primary(sentinels[name], server) for name in running)


def _sees_healthy_primary(sentinel: SentinelView, primary: ServerView) -> bool:
    monitored = sentinel.leader
    if monitored is None or sentinel.tilt:
        return False
    # After a long script, a primary may respond again just before the Sentinel flags it as down.
    if monitored.ping_age > sentinel.down_after / 2:
        return False
    return (monitored.name, monitored.run) == (primary.id, primary.run_id) and not monitored.faults
