"""Finds topologies that work now but may not survive a single failure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import (
    CompleteFormation,
    ManualAction,
    ReassignReplicas,
    RepairAction,
    RunCommand,
    Turn,
    Wait,
)
from valkey_bootstrap.planning.layout import FAILOVER_PRIMARIES, Shard, failover_needs
from valkey_bootstrap.reconcile.rules.cluster_health import RedundancyGap, lost_redundancy
from valkey_bootstrap.reconcile.rules.convergence import HealthReport


def topology(evidence: Evidence, agreement: HealthReport) -> Iterator[Finding]:
    """Find too few primaries, and replicas on their primary's machine."""
    layout = agreement.layout
    if layout is None:
        return
    serving = [shard for shard in layout.shards if shard.slots]
    # Primaries that are unresponsive or have lost their slots are missing from `serving`, but still count.
    if 0 < len(serving) < FAILOVER_PRIMARIES and not agreement.of("silent", "mode", "coverage"):
        yield _few_primaries(evidence, serving)
    hosts = hosts_of(evidence)
    if len(set(hosts.values())) < 2:
        return
    for shard in serving:
        for replica in shard.replicas:
            if hosts.get(replica) is not None and hosts.get(replica) == hosts.get(shard.primary):
                words = f"is on the same machine as its primary {shard.primary}: {hosts[replica]}"
                yield Finding(replica, "shares-host", words, level="warning", needs=(ReassignReplicas(),))


def _few_primaries(evidence: Evidence, serving: Sequence[Shard]) -> Finding:
    words = "use 3 primaries or more, with replicas"
    need: RepairAction = ManualAction(words, Turn.GROW)
    if evidence.cluster:
        _, flags = failover_needs([len(shard.replicas) for shard in serving])
        need = RunCommand(words, "scale", tuple(flags.split()))
    text = "there is no automatic failover: that needs 3 primaries"
    return Finding("", "few-primaries", text, level="warning", needs=(need,))


def redundancy(evidence: Evidence, agreement: HealthReport, stuck: Collection[str]) -> Iterator[Finding]:
    """Find primaries that have lost their replicas, and nodes that could replace the lost replicas.

    The `stuck` replicas are skipped: other findings explain why their full sync does not finish.
    """
    for gap in lost_redundancy(evidence.views, agreement):
        if gap.node in evidence.refused_replicas or gap.node in stuck:
            continue
        # A primary without slots may still be assigned the unowned ones.
        if gap.primary and agreement.of("coverage"):
            continue
        yield Finding(gap.node, "redundancy", gap.text, level="warning", needs=(_restoring(evidence, gap),))


def _restoring(evidence: Evidence, gap: RedundancyGap) -> RepairAction:
    if gap.spare == gap.node:
        return CompleteFormation("make it a replica")
    if gap.spare:
        return ReassignReplicas()
    if not gap.primary:
        return Wait("wait until it is done")
    if evidence.cluster:
        return RunCommand("add a replica", "add-node", ("--replica-of", gap.primary))
    return ManualAction("start an empty server, and give the doctor its address, too", Turn.GROW)


def hosts_of(evidence: Evidence) -> Mapping[str, str]:
    """Map each node to its machine: the declared one, or for an external server the host of its address."""
    if evidence.places:
        return {name: place.host for name, place in evidence.places.items()}
    return {name: where.meet.host for name, where in evidence.nodes.items()}
