"""Evaluates a running cluster for its users: whether it serves its clients, and where it has lost redundancy.

`check_converged` is stricter. Commands that modify a cluster use it to wait for full convergence.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.slots import expand
from valkey_bootstrap.reconcile.rules.convergence import (
    HealthIssue,
    HealthIssueKind,
    HealthReport,
    check_converged,
    check_coverage,
)
from valkey_bootstrap.reconcile.rules.topology import primaries_by_replica
from valkey_bootstrap.reconcile.rules.views import ClusterView, Views, cluster_views

MIGRATION_ISSUES: tuple[HealthIssueKind, ...] = ("belief", "coverage", "open")
"""The issues that appear while slots migrate between primaries. They are only a problem if they persist."""


def evaluate_cluster_health(
    views: Views,
    announced: Mapping[str, Address] | None = None,
    refusals: Mapping[str, str] | None = None,
    before: Views | None = None,
) -> HealthReport:
    """Check whether all nodes describe the same cluster, and whether it serves its clients.

    Two transient conditions are ignored: the initial sync of a new replica, and a replica missing from CLUSTER SLOTS.
    Nodes list a replica there only once they know its replication offset, up to 15 seconds after it was attached.

    `refusals` is the result of `probe_writes`. If `before` holds an earlier poll, slot issues count only if both polls
    show them; otherwise the slots are migrating.
    """
    report = check_converged(views, announced)
    issues = report.lasting_issues(syncing_cluster_replicas(views))
    if before:
        nodes = cluster_views(views)
        earlier = cluster_views(before)
        issues = [issue for issue in issues if issue.kind != "coverage" and _is_persistent(issue, nodes, earlier)]
        issues += check_coverage(nodes, earlier)
    issues += (HealthIssue(name, "refusal", f"rejects writes: {reason}") for name, reason in (refusals or {}).items())
    return HealthReport(report.layout, tuple(issues))


def _is_persistent(issue: HealthIssue, nodes: Mapping[str, ClusterView], before: Mapping[str, ClusterView]) -> bool:
    """Return whether an issue counts: one that slot migration can cause must also appear in the earlier poll."""
    if issue.kind not in MIGRATION_ISSUES:
        return True
    if not {issue.node, issue.about or issue.node} <= before.keys():
        return False
    if issue.kind == "open":
        return not set(nodes[issue.node].open_slots).isdisjoint(before[issue.node].open_slots)
    return not _disagreements(issue, nodes).isdisjoint(_disagreements(issue, before))


def _disagreements(issue: HealthIssue, nodes: Mapping[str, ClusterView]) -> frozenset[int | str]:
    """Return the slots on which the two nodes of an issue disagree, and "role" if they disagree on the role."""
    own = nodes[issue.about].myself
    peer = nodes[issue.node].peers.get(own.id)
    if peer is None:
        return frozenset()
    disputed: set[int | str] = set(expand(peer.slots) ^ expand(own.slots))
    if (peer.role, peer.primary) != (own.role, own.primary):
        disputed.add("role")
    return frozenset(disputed)


def syncing_cluster_replicas(views: Views) -> dict[str, str]:
    """Return the replicas that are connected to their primary but still syncing: replica -> primary."""
    nodes = cluster_views(views)
    # A primary lists its replicas by address, which NAT may rewrite, and ports alone are not unique. Subtract the ports
    # of the replicas that are already in sync.
    synced = Counter((view.primary, view.myself.address.port) for view in nodes.values() if view.link == "up")
    syncing = {}
    for name, primary in primaries_by_replica(nodes).items():
        view = nodes[name]
        port = view.myself.address.port
        if view.link == "down" and nodes[primary].attached.count(port) > synced[view.primary, port]:
            syncing[name] = primary
    return syncing


@dataclass(frozen=True, slots=True)
class RedundancyGap:
    """A shard that has lost redundancy, or an idle node."""

    node: str
    text: str  # without the node's name
    primary: str = ""  # the primary that needs another replica, "" if it only has to wait
    spare: str = ""  # the node that can become this replica, "" if there is none to spare

    def __str__(self) -> str:
        return f"{self.node} {self.text}"


def find_cluster_gaps(views: Views, report: HealthReport) -> tuple[RedundancyGap, ...]:
    """Find primaries without a replica where others have one, primaries without slots, and syncing replicas."""
    gaps = [
        RedundancyGap(name, f"is still syncing from {primary}")
        for name, primary in syncing_cluster_replicas(views).items()
    ]
    # Unresponsive nodes may be the missing replicas.
    if report.layout is None or report.issues_of("silent", "mode", "unknown", "belief"):
        return tuple(gaps)
    return (*gaps, *missing_replicas(report.layout))


def missing_replicas(layout: Layout) -> Iterator[RedundancyGap]:
    """Find primaries without a replica where others have one, and primaries without slots, which can fill the gap."""
    replicas = {shard.primary: list(shard.replicas) for shard in layout.shards if shard.slots}
    if not replicas:
        return
    redundant = any(replicas.values())
    for idle in [shard.primary for shard in layout.shards if not shard.slots]:
        primary = min(replicas, key=lambda name: len(replicas[name]))
        suffix = "" if replicas[primary] else f", and {primary} has no replica"
        yield RedundancyGap(idle, f"is a primary without slots{suffix}", primary, idle)
        replicas[primary].append(idle)
    for primary in [name for name, attached in replicas.items() if redundant and not attached]:
        largest = max(replicas.values(), key=len)
        spare = largest.pop() if len(largest) > 1 else ""
        yield RedundancyGap(primary, "has no replica, unlike other primaries", primary, spare)
        if spare:
            replicas[primary].append(spare)
