"""Checks whether a primary, its replicas and its Sentinels are ready: a failover would succeed without data loss.

1. Exactly one server is a primary.
2. Every other server replicates it, has its link up, and has finished writing its data files.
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
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.rules.cluster_health import RedundancyGap
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, HealthReport
from valkey_bootstrap.reconcile.rules.replication_views import (
    MonitoredInstance,
    SentinelView,
    ServerView,
    sentinels_of,
    servers_of,
)
from valkey_bootstrap.reconcile.rules.views import PollFailure, Views


def present_primary(views: Views) -> str | None:
    """Return the responding primary. If there are several, prefer the one with the most Sentinels, then replicas."""
    servers = servers_of(views)
    primaries = [name for name, view in servers.items() if view.follows is None]
    named = Counter(view.named for view in sentinels_of(views).values())
    followed = Counter(view.follows for view in servers.values())
    return max(primaries, key=lambda name: (named[name], followed[name]), default=None)


def agree_replicated(views: Views) -> HealthReport:
    """Check the nodes in these views for convergence, ignoring what they report about any other nodes."""
    servers = servers_of(views)
    sentinels = sentinels_of(views)
    primary = present_primary(views)
    doubts = [HealthIssue.silent(name, view) for name, view in views.items() if isinstance(view, PollFailure)]
    if primary is None and servers:
        doubts.append(HealthIssue("", "coverage", "no server that answers is a primary"))
    for name, server in servers.items():
        if name != primary:
            doubts += _replica_doubts(server, primary)
    for sentinel in sentinels.values():
        doubts += _sentinel_doubts(sentinel, primary, servers)
        doubts += _peer_doubts(sentinel, sentinels)
    return HealthReport(_layout(primary, servers), tuple(doubts))


def _layout(primary: str | None, servers: Mapping[str, ServerView]) -> Layout | None:
    if primary is None:
        return None
    return make_layout([Shard(primary, ALL_SLOTS, tuple(name for name in servers if name != primary))])


def _replica_doubts(server: ServerView, primary: str | None) -> Iterator[HealthIssue]:
    if server.follows is None:
        yield HealthIssue(server.id, "belief", f"is a second primary beside {primary}", server.id)
    elif primary is not None and server.follows != primary:
        yield HealthIssue(server.id, "belief", f"follows {server.follows} instead of {primary}", server.id)
    elif server.link != "up":
        yield HealthIssue(server.id, "replication", "replication link is down")
    elif server.writes_files:
        # Until the rewrite finishes, its files hold the keys from before the full sync. It also refuses to stop.
        yield HealthIssue(server.id, "files", "still writes its append-only files")


def _sentinel_doubts(
    sentinel: SentinelView, primary: str | None, servers: Mapping[str, ServerView]
) -> Iterator[HealthIssue]:
    name = sentinel.id
    leader = sentinel.leader
    if sentinel.tilt:
        yield HealthIssue(name, "sentinel", "is in TILT mode, and takes no part in failovers")
    if leader is None:
        yield HealthIssue(name, "sentinel", "does not watch the primary")
        return
    if primary is None:
        return
    if leader.name != primary:
        yield HealthIssue(name, "belief", f"names {leader.name} as the primary instead of {primary}", primary)
        return
    for other, server in servers.items():
        watched = leader if other == primary else sentinel.replicas.get(other)
        text = _what_it_lacks(watched, server)
        if text:
            yield HealthIssue(name, "sentinel", text, other)


def _what_it_lacks(watched: MonitoredInstance | None, server: ServerView) -> str:
    """Describe how a Sentinel's view of a server is wrong or stale, or return "" if it is correct."""
    if watched is None:
        return f"does not know the replica {server.id}"
    if watched.faults:
        return f"reports {server.id} as {','.join(watched.faults)}"
    if watched.run != server.run_id:
        return f"has had no report from {server.id} yet"
    if server.link == "up" and not (watched.linked and watched.follows == server.follows):
        return f"does not know yet that {server.id} is in sync"
    return ""


def _peer_doubts(sentinel: SentinelView, sentinels: Collection[str]) -> Iterator[HealthIssue]:
    if sentinel.leader is None:
        return
    for name in sentinels:
        if name == sentinel.id:
            continue
        peer = sentinel.others.get(name)
        if peer is None:
            yield HealthIssue(sentinel.id, "sentinel", f"does not know {name}", name)
        elif peer.faults:
            yield HealthIssue(sentinel.id, "sentinel", f"reports {name} as {','.join(peer.faults)}", name)
        elif peer.pinged:
            yield HealthIssue(sentinel.id, "hidden", f"waits for a pong of {name}", name)


def copying_replicas(views: Views) -> dict[str, str]:
    """Return the replicas that are connected to their primary but still syncing: replica -> primary."""
    servers = servers_of(views)
    found = {}
    for name, view in servers.items():
        primary = servers.get(view.follows or "")
        if primary is not None and view.link != "up" and (view.copying or view.port in primary.attached):
            found[name] = primary.id
    return found


def judge_replicated(views: Views, refusals: Mapping[str, str]) -> HealthReport:
    """Evaluate the health shown to users. Full syncs, AOF rewrites and pending pings are transient, and ignored."""
    agreement = agree_replicated(views)
    copying = copying_replicas(views)
    doubts = [
        doubt
        for doubt in agreement.doubts
        if doubt.kind not in ("hidden", "files") and not (doubt.kind == "replication" and doubt.node in copying)
    ]
    doubts += (HealthIssue(name, "refusal", f"refuses writes: {reason}") for name, reason in refusals.items())
    return HealthReport(agreement.layout, tuple(doubts))


def why_unserved(views: Views, refusals: Mapping[str, str], sentinels: Collection[str]) -> str:
    """Return why clients cannot write, "" if they can. `sentinels` are the Sentinels that clients would query."""
    primary = present_primary(views)
    if primary is None:
        return "no primary answers"
    if primary in refusals:
        return f"{primary} refuses writes: {refusals[primary]}"
    asked = views.keys() & sentinels
    if asked and primary not in {view.named for view in sentinels_of(views).values()}:
        return f"no Sentinel names the primary {primary}"
    return ""


def replicated_gaps(views: Views) -> Iterator[RedundancyGap]:
    """Find replicas that are still syncing, and settings that prevent any Sentinel failover."""
    for name, primary in copying_replicas(views).items():
        yield RedundancyGap(name, f"still copies the data of {primary}")
    replicas = [view for view in servers_of(views).values() if view.follows is not None]
    leader = present_primary(views)
    if leader and sentinels_of(views) and replicas and not any(view.priority for view in replicas):
        yield RedundancyGap(leader, "has no replica that Sentinels may promote: replica-priority is 0")
    for name, sentinel in sentinels_of(views).items():
        known = len(sentinel.others) + 1
        if sentinel.quorum > known:
            yield RedundancyGap(
                name, f"begins no failover: its quorum is {sentinel.quorum}, of {plural(known, 'Sentinel')}"
            )
