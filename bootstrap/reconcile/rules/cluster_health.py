"""Judges a running cluster for its users: whether it serves its clients, and where it has lost redundancy.

`agree` is stricter. Commands that change a cluster use that one: they wait until everything is as it should be.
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
"""What nodes show while slots move from one primary to another. It is only wrong if it lasts."""


def judge(
    views: Views,
    announced: Mapping[str, Address] | None = None,
    refusals: Mapping[str, str] | None = None,
    before: Views | None = None,
) -> HealthReport:
    """Judge whether all nodes describe the same cluster, and whether it serves its clients.

    Two things that end by themselves are no faults. Nodes list a replica in CLUSTER SLOTS only when they know its
    replication offset, up to 15 seconds after it was attached. And a new replica first copies the data of its primary.

    `refusals` are those of `refused_writes`. If there was a poll `before`, doubts about slots only count if that poll
    shows them, too: otherwise the slots are moving.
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
    """Return whether an earlier poll shows the same, if the doubt is about slots that may be moving."""
    if doubt.kind not in SLOTS_MOVE:
        return True
    if not {doubt.node, doubt.about or doubt.node} <= before.keys():
        return False
    if doubt.kind == "open":
        return not set(nodes[doubt.node].myself.open_slots).isdisjoint(before[doubt.node].myself.open_slots)
    return not _denied(doubt, nodes).isdisjoint(_denied(doubt, before))


def _denied(doubt: HealthIssue, nodes: Mapping[str, NodeView]) -> frozenset[int | str]:
    """Return the slots on which the two nodes of a doubt disagree, and "role" if they disagree on the role."""
    own = nodes[doubt.about].myself
    peer = nodes[doubt.node].peers.get(own.id)
    if peer is None:
        return frozenset()
    denied: set[int | str] = set(expand(peer.slots) ^ expand(own.slots))
    if (peer.role, peer.primary) != (own.role, own.primary):
        denied.add("role")
    return frozenset(denied)


def copying(views: Views) -> dict[str, str]:
    """Return the replicas that are connected to their primary and still copy its data: replica -> primary."""
    nodes = responding_servers(views)
    names = {view.id: name for name, view in nodes.items()}
    # A primary reports its replicas by their addresses, which NAT may change. Their ports are not unique. So the ports
    # of the replicas that are in sync are left out.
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
    """A shard that has lost redundancy, or a node without a task."""

    node: str
    text: str  # without the node's name
    primary: str = ""  # the primary that needs another replica, "" if it only has to wait
    spare: str = ""  # the node that can become this replica, "" if there is none to spare

    def __str__(self) -> str:
        return f"{self.node} {self.text}"


def lost_redundancy(views: Views, agreement: HealthReport) -> tuple[RedundancyGap, ...]:
    """Find primaries without a replica where others have one, primaries without slots, and replicas that copy data."""
    gaps = [RedundancyGap(name, f"still copies the data of {primary}") for name, primary in copying(views).items()]
    # Nodes that do not answer may be the missing replicas.
    if agreement.layout is None or agreement.of("silent", "mode", "unknown", "belief"):
        return tuple(gaps)
    return (*gaps, *missing_replicas(agreement.layout))


def missing_replicas(layout: Layout) -> Iterator[RedundancyGap]:
    """Find primaries without a replica where others have one, and primaries without slots, which can replace it."""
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
