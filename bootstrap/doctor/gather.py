"""Gathers evidence in every mode: queries each node and probes its addresses from every origin."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import anyio

from valkey_bootstrap.doctor.connectivity import ProbeTarget, choose_probes, list_probe_targets, run_probes
from valkey_bootstrap.doctor.evidence import Evidence, EvidenceT, NodeDetails
from valkey_bootstrap.doctor.query_nodes import find_auth_failures, find_denied_replicas, read_node_details
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, monitored_instances
from valkey_bootstrap.doctor.rules.cluster.replica_sync import find_key_count_diffs
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.probe import check_health, find_key_holders
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, HealthIssueKind, HealthReport
from valkey_bootstrap.reconcile.rules.topology import unclaimed_slots
from valkey_bootstrap.reconcile.rules.views import Views, failed_polls, responding_servers
from valkey_bootstrap.runtimes.base import ProbeOrigin
from valkey_bootstrap.runtimes.server_state import DOWN
from valkey_bootstrap.text import listing, plural

SETTLE_SECONDS = 1.5
"""Seconds to wait before polling unhealthy nodes again. Transient handshakes and flags clear within this time."""

GOSSIP_SECONDS: Mapping[HealthIssueKind, float] = {"unknown": 5.0, "state": 6.0, "address": 6.0, "belief": 8.0}
"""Issue kind -> seconds to keep polling while gossip is still propagating, as in a new cluster.

A Redis node announces a new role only with its next pings: up to 7.5 seconds later on a busy machine. A primary that
had lost the majority reports ok up to 5 seconds later (`CLUSTER_MAX_REJOIN_DELAY`). An issue that lasts longer is a
fault.
"""


async def gather_evidence(
    clients: Clients, initial: EvidenceT, origins: Sequence[ProbeOrigin], reporter: Reporter
) -> EvidenceT:
    """Query every node and probe its addresses from every origin, without changing anything.

    An unresponsive node or port adds its timeout, unless the node is known to be down.
    """
    evidence = await gather_reports(clients, initial, reporter, quick=False)
    running = {name for name, server in evidence.servers.items() if server.state in ("running", "paused")}
    usable_origins = [origin for origin in origins if not origin.node or origin.node in running]
    with reporter.phase("dial", "Testing connections", "Tested connections") as phase:
        down = _unable_to_respond(evidence.views)
        planned = _plan_probes(evidence, usable_origins)
        pairs = [(origin, target) for origin, target in planned if target.node not in down]
        probes = await run_probes(pairs, evidence.credentials.tls_context())
        if probes:
            phase.done_title = f"Tested {plural(len(probes), 'connection')}"
    skipped = (
        f"from inside {origin.node}: its server is not running" for origin in origins if origin not in usable_origins
    )
    return replace(evidence, probes=probes, skipped_checks=(*evidence.skipped_checks, *skipped))


async def gather_reports(clients: Clients, initial: EvidenceT, reporter: Reporter, *, quick: bool) -> EvidenceT:
    """Query the nodes. With `quick`, the many nodes of a cluster are queried for details only if there is a fault."""
    nodes = plural(len(initial.nodes), "node")
    with reporter.phase("ask", f"Querying {nodes}", f"Queried {nodes}"):
        evidence = await _poll_until_settled(clients, initial)
        unlinked = evidence.unlinked_replicas
        if evidence.cluster_mode:
            evidence = replace(evidence, key_holders=await find_key_holders(clients, evidence.views))
            if quick and not (evidence.refusals or unlinked or find_key_count_diffs(evidence.views)):
                return evidence
        details = await read_node_details(clients, responding_servers(evidence.views), links=evidence.cluster_mode)
        return replace(
            evidence,
            details=details,
            denied_replicas=await find_denied_replicas(clients, unlinked, details),
            auth_failures=await find_auth_failures(clients, evidence.auth_pairs),
            skipped_checks=(*evidence.skipped_checks, *_describe_refused_commands(details)),
        )


async def _poll_until_settled(clients: Clients, initial: EvidenceT) -> EvidenceT:
    """Add a health check. If an issue may be transient, poll again after a pause, unless `previous_views` is set."""
    started_at = anyio.current_time()
    previous_views = initial.previous_views
    while True:
        health = await check_health(clients, initial.monitor_user)
        evidence = replace(initial, views=health.views, previous_views=previous_views, refusals=health.refusals)
        report = evidence.check_health()
        is_explained = all(_follows_from_outage(issue, evidence) for issue in report.issues)
        is_settled = is_explained and not (evidence.cluster_mode and find_key_count_diffs(health.views))
        timeout = _settle_timeout(report) if evidence.cluster_mode else 0
        if is_settled or initial.previous_views or (previous_views and anyio.current_time() - started_at > timeout):
            break
        previous_views = health.views
        await anyio.sleep(SETTLE_SECONDS)
    if health.read_only:
        return replace(
            evidence,
            skipped_checks=(
                f"writes: {initial.monitor_user} has no write permission on any primary",
                *initial.skipped_checks,
            ),
        )
    return evidence


def _unable_to_respond(views: Views) -> set[str]:
    """Return the nodes whose polls failed because they are down. A quick diagnosis has no `Evidence.not_running`."""
    return {name for name, view in failed_polls(views).items() if view.state in DOWN}


def _follows_from_outage(issue: HealthIssue, evidence: Evidence) -> bool:
    """Return whether the nodes that are known to be down explain an issue, so that a later poll need not confirm it."""
    down = _unable_to_respond(evidence.views)
    if not down:
        return False
    match issue.kind:
        case "silent":
            return issue.node in down
        case "flag" | "sentinel":
            return not issue.about or issue.about in down
        case "replication":
            return issue.node not in evidence.unlinked_replicas
        case "state" | "coverage" | "refusal":
            # After a completed failover, the other nodes accept writes as soon as gossip has spread.
            return bool(unclaimed_slots(responding_servers(evidence.views)))
        case _:
            return False


def _settle_timeout(report: HealthReport) -> float:
    if report.issues_of("silent"):
        return SETTLE_SECONDS
    kinds = {issue.kind for issue in report.issues}
    if not report.has_only(*GOSSIP_SECONDS):
        # The other issues explain these two.
        kinds -= {"state", "address"}
    gossip_waits = [seconds for kind, seconds in GOSSIP_SECONDS.items() if kind in kinds]
    return min(gossip_waits, default=SETTLE_SECONDS)


def _plan_probes(evidence: Evidence, origins: Sequence[ProbeOrigin]) -> Iterable[tuple[ProbeOrigin, ProbeTarget]]:
    if isinstance(evidence, ReplicationEvidence):
        return [(place, target) for place in origins for target in _advertised_targets(evidence)]
    unlinked = [(issue.node, issue.about) for issue in evidence.check_converged().issues_of("link", "unknown", "flag")]
    return choose_probes(list_probe_targets(evidence.nodes, evidence.views), origins, unlinked)


def _advertised_targets(evidence: ReplicationEvidence) -> list[ProbeTarget]:
    """Return the addresses that Sentinels advertise to clients."""
    return [
        ProbeTarget(name, "data", instance.address, for_nodes=False)
        for sentinel in evidence.responding_sentinels.values()
        for name, instance in monitored_instances(sentinel).items()
        # Addresses meant for remote clients need not be reachable from this machine.
        if name in evidence.nodes and not (evidence.cluster and evidence.nodes[name].outward)
    ]


def _describe_refused_commands(details: Mapping[str, NodeDetails]) -> Iterator[str]:
    """Describe the commands that nodes refused. Managed services rename some commands."""
    refusals: dict[tuple[str, str], list[str]] = {}
    for name, node_details in details.items():
        for command, reply in node_details.refused.items():
            reason, _, _ = reply.partition(", with args beginning with")
            refusals.setdefault((command, reason), []).append(name)
    for (command, reply), names in refusals.items():
        yield f"`{command}`, which {listing(names, 3)} rejected: {reply}"
