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
    coverage,
)
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, responding_servers

SLOTS_MOVE: tuple[HealthIssueKind, ...] = ("belief", "coverage", "open")
"""The issues that appear while slots migrate between primaries. They are only a problem if they persist."""


def judge(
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
    agreement = check_converged(views, announced)
    new_replicas = copying(views)
    doubts = [
        doubt
        for doubt in agreement.doubts
        if doubt.kind != "hidden" and not (doubt.kind == "replication" and doubt.node in new_replicas)
    ]
    if before:
        nodes = responding_servers(views)
        earlier = responding_servers(before)
        doubts = [doubt for doubt in doubts if doubt.kind != "coverage" and _lasts(doubt, nodes, earlier)]
        doubts += coverage(nodes, earlier)
    doubts += (HealthIssue(name, "refusal", f"refuses writes: {reason}") for name, reason in (refusals or {}).items())
    return HealthReport(agreement.layout, tuple(doubts))


def _lasts(doubt: HealthIssue, nodes: Mapping[str, NodeView], before: Mapping[str, NodeView]) -> bool:
    """Return whether an issue counts: one that slot migration can cause must also appear in the earlier poll."""
    if doubt.kind not in SLOTS_MOVE:
        return True
    if not {doubt.node, doubt.about or doubt.node} <= before.keys():
        return False
    if doubt.kind == "open":
        return not set(nodes[doubt.node].myself.open_slots).isdisjoint(before[doubt.node].myself.open_slots)
    return not _denied(doubt, nodes).isdisjoint(_denied(doubt, before))


def _denied(doubt: HealthIssue, nodes: Mapping[str, NodeView]) -> frozenset[int | str]:
    """Return the slots on which the two nodes of an issue disagree, and "role" if they disagree on the role."""
    own = nodes[doubt.about].myself
    peer = nodes[doubt.node].peers.get(own.id)
    if peer is None:
        return frozenset()
    denied: set[int | str] = set(expand(peer.slots) ^ expand(own.slots))
    if (peer.role, peer.primary) != (own.role, own.primary):
        denied.add("role")
    return frozenset(denied)


def copying(views: Views) -> dict[str, str]:
    """Return the replicas that are connected to their primary but still syncing: replica -> primary."""
    nodes = responding_servers(views)
    names = {view.id: name for name, view in nodes.items()}
    # A primary lists its replicas by address, which NAT may rewrite, and ports alone are not unique. Subtract the ports
    # of the replicas that are already in sync.
    synced = Counter((view.myself.primary, view.myself.address.port) for view in nodes.values() if view.link == "up")
    found = {}
    for name, view in nodes.items():
        primary = names.get(view.myself.primary or "")
        if view.link != "down" or not primary:
            continue
        port = view.myself.address.port
        if nodes[primary].attached.count(port) > synced[view.myself.primary, port]:
            found[name] = primary
    return found


@dataclass(frozen=True, slots=True)
class RedundancyGap:
    """A shard that has lost redundancy, or an idle node."""

    node: str
    text: str  # without the node's name
    primary: str = ""  # the primary that needs another replica, "" if it only has to wait
    spare: str = ""  # the node that can become this replica, "" if there is none to spare

    def __str__(self) -> str:
        return f"{self.node} {self.text}"


def lost_redundancy(views: Views, agreement: HealthReport) -> tuple[RedundancyGap, ...]:
    """Find primaries without a replica where others have one, primaries without slots, and syncing replicas."""
    gaps = [RedundancyGap(name, f"still copies the data of {primary}") for name, primary in copying(views).items()]
    # Unresponsive nodes may be the missing replicas.
    if agreement.layout is None or agreement.of("silent", "mode", "unknown", "belief"):
        return tuple(gaps)
    return (*gaps, *missing_replicas(agreement.layout))


def missing_replicas(layout: Layout) -> Iterator[RedundancyGap]:
    """Find primaries without a replica where others have one, and primaries without slots, which can fill the gap."""
    replicas = {shard.primary: list(shard.replicas) for shard in layout.shards if shard.slots}
    if not replicas:
        return
    redundant = any(replicas.values())
    for idle in [shard.primary for shard in layout.shards if not shard.slots]:
        primary = min(replicas, key=lambda name: len(replicas[name]))
        lacking = "" if replicas[primary] else f", and {primary} has no replica"
        yield RedundancyGap(idle, f"is a primary without slots{lacking}", primary, idle)
        replicas[primary].append(idle)
    for primary in [name for name, mine in replicas.items() if redundant and not mine]:
        richest = max(replicas.values(), key=len)
        spare = richest.pop() if len(richest) > 1 else ""
        yield RedundancyGap(primary, "has no replica, unlike other primaries", primary, spare)
        if spare:
            replicas[primary].append(spare)
