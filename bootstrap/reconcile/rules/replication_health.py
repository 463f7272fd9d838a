"""Checks whether a primary, its replicas and its Sentinels are ready: a failover would succeed without data loss.

1. Exactly one server is a primary.
2. Every other server replicates it, and has its link up.
3. Every Sentinel reports that primary, has authenticated to it and to every replica, reaches its peers, and is not in
   TILT.

`SENTINEL CKQUORUM` is a much weaker check. It passes seconds before the replicas have synced, and a Sentinel will
promote an unsynced replica. It also passes in TILT, and with a wrong password.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping

from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.slots import ALL_SLOTS
from valkey_bootstrap.reconcile.rules.cluster_health import RedundancyGap
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, HealthReport, check_responding
from valkey_bootstrap.reconcile.rules.replication_views import (
    MonitoredInstance,
    SentinelView,
    ServerView,
    sentinel_views,
    server_views,
)
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.text import plural


def responding_primaries(views: Views) -> list[str]:
    return [name for name, view in server_views(views).items() if view.follows is None]


def current_primary(views: Views, *, recorded: str = "") -> str | None:
    """Return the responding primary. Of several, prefer the one with the most Sentinels, then replicas.

    The `recorded` primary wins a tie.
    """
    sentinel_counts = Counter(view.named for view in sentinel_views(views).values())
    replica_counts = Counter(view.follows for view in server_views(views).values())
    return max(
        responding_primaries(views),
        key=lambda name: (sentinel_counts[name], replica_counts[name], name == recorded),
        default=None,
    )


def is_primary_known(views: Views, *, pending: Collection[str]) -> bool:
    """Return whether a primary has responded, and no replica or Sentinel names a `pending` server as the primary."""
    named = {view.follows for view in server_views(views).values()}
    named |= {view.named for view in sentinel_views(views).values()}
    return current_primary(views) is not None and named.isdisjoint(pending)


def check_replication_converged(views: Views) -> HealthReport:
    """Check the nodes in these views for convergence, ignoring what they report about any other nodes."""
    servers = server_views(views)
    sentinels = sentinel_views(views)
    primary = current_primary(views)
    issues = list(check_responding(views))
    if primary is None and servers:
        issues.append(HealthIssue("", "coverage", "no responding server is a primary"))
    for name, server in servers.items():
        if name != primary:
            issues += _check_replica(server, primary)
    for sentinel in sentinels.values():
        issues += _check_sentinel(sentinel, primary, servers)
        issues += _check_sentinel_peers(sentinel, sentinels)
    return HealthReport(_layout(primary, servers), tuple(issues))


def _layout(primary: str | None, servers: Mapping[str, ServerView]) -> Layout | None:
    if primary is None:
        return None
    return make_layout([Shard(primary, ALL_SLOTS, tuple(name for name in servers if name != primary))])


def _check_replica(server: ServerView, primary: str | None) -> Iterator[HealthIssue]:
    if server.follows is None:
        yield HealthIssue(server.id, "belief", f"is a second primary alongside {primary}", server.id)
    elif primary is not None and server.follows != primary:
        yield HealthIssue(server.id, "belief", f"replicates {server.follows} instead of {primary}", server.id)
    elif server.link != "up":
        yield HealthIssue(server.id, "replication", "replication link is down")


def _check_sentinel(
    sentinel: SentinelView, primary: str | None, servers: Mapping[str, ServerView]
) -> Iterator[HealthIssue]:
    name = sentinel.id
    monitored = sentinel.leader
    if sentinel.tilt:
        yield HealthIssue(name, "sentinel", "is in TILT mode and does not participate in failovers")
    if monitored is None:
        yield HealthIssue(name, "sentinel", "is not monitoring the primary")
        return
    if primary is None:
        return
    if monitored.name != primary:
        yield HealthIssue(name, "belief", f"reports {monitored.name} as the primary instead of {primary}", primary)
        return
    for other, server in servers.items():
        instance = monitored if other == primary else sentinel.replicas.get(other)
        mismatch = _describe_mismatch(instance, server)
        if mismatch:
            yield HealthIssue(name, "sentinel", mismatch, other)


def _describe_mismatch(instance: MonitoredInstance | None, server: ServerView) -> str:
    """Describe how a Sentinel's view of a server is wrong or stale, or return "" if it is correct."""
    if instance is None:
        return f"has not discovered replica {server.id}"
    if instance.faults:
        return f"reports {server.id} as {','.join(instance.faults)}"
    if instance.run != server.run_id:
        return f"has not heard from {server.id} yet"
    if server.link == "up" and not (instance.linked and instance.follows == server.follows):
        return f"does not yet know that {server.id} is in sync"
    return ""


def _check_sentinel_peers(sentinel: SentinelView, sentinels: Collection[str]) -> Iterator[HealthIssue]:
    if sentinel.leader is None:
        return
    for name in sentinels:
        if name == sentinel.id:
            continue
        peer = sentinel.others.get(name)
        if peer is None:
            yield HealthIssue(sentinel.id, "sentinel", f"has not discovered {name}", name)
        elif peer.faults:
            yield HealthIssue(sentinel.id, "sentinel", f"reports {name} as {','.join(peer.faults)}", name)
        elif peer.ping_age > 0:
            yield HealthIssue(sentinel.id, "hidden", f"is waiting for a pong from {name}", name)


def syncing_replicas(views: Views) -> dict[str, str]:
    """Return the replicas that are connected to their primary but still syncing: replica -> primary."""
    servers = server_views(views)
    syncing = {}
    for name, view in servers.items():
        primary = servers.get(view.follows or "")
        if primary is not None and view.link != "up" and (view.copying or view.port in primary.attached):
            syncing[name] = primary.id
    return syncing


def evaluate_replication_health(views: Views, refusals: Mapping[str, str]) -> HealthReport:
    """Evaluate the health shown to users. Full syncs and pending pings are transient, and ignored."""
    report = check_replication_converged(views)
    issues = report.lasting_issues(syncing_replicas(views))
    issues += (HealthIssue(name, "refusal", f"rejects writes: {reason}") for name, reason in refusals.items())
    return HealthReport(report.layout, tuple(issues))


def replication_unserved_reason(views: Views, refusals: Mapping[str, str], sentinels: Collection[str]) -> str:
    """Return why clients cannot write, "" if they can. `sentinels` are the Sentinels that clients would query."""
    primary = current_primary(views)
    if primary is None:
        return "no primary is responding"
    if primary in refusals:
        return f"{primary} rejects writes: {refusals[primary]}"
    polled = views.keys() & sentinels
    if polled and primary not in {view.named for view in sentinel_views(views).values()}:
        return f"no Sentinel reports {primary} as the primary"
    return ""


def find_replication_gaps(views: Views) -> Iterator[RedundancyGap]:
    """Find replicas that are still syncing, and settings that prevent any Sentinel failover."""
    for name, primary in syncing_replicas(views).items():
        yield RedundancyGap(name, f"is still syncing from {primary}")
    replicas = [view for view in server_views(views).values() if view.follows is not None]
    current = current_primary(views)
    if current and sentinel_views(views) and replicas and not any(view.priority for view in replicas):
        yield RedundancyGap(current, "has no replica that Sentinels can promote: replica-priority is 0")
    for name, sentinel in sentinel_views(views).items():
        known = len(sentinel.others) + 1
        if sentinel.quorum > known:
            yield RedundancyGap(
                name, f"cannot start a failover: its quorum is {sentinel.quorum}, with only {plural(known, 'Sentinel')}"
            )
