"""Gathers evidence in every mode: queries each node and probes its addresses from every origin."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import anyio

from valkey_bootstrap.doctor.connectivity import ProbeTarget, choose_dials, dial_all, targets
from valkey_bootstrap.doctor.evidence import AnyEvidence, Evidence, NodeDetails
from valkey_bootstrap.doctor.query_nodes import read_barred, read_node_details, read_wrong_logins
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, watched_by
from valkey_bootstrap.doctor.rules.cluster.replica_sync import differences
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.probe import check_health, read_holders
from valkey_bootstrap.reconcile.rules.convergence import HealthIssueKind, HealthReport
from valkey_bootstrap.reconcile.rules.views import responding_servers
from valkey_bootstrap.runtimes.base import ProbeOrigin

SETTLE_SECONDS = 1.5
"""Seconds to wait before polling unhealthy nodes again. Transient handshakes and flags clear within this time."""

GOSSIP_SECONDS: Mapping[HealthIssueKind, float] = {"unknown": 5.0, "state": 6.0, "address": 6.0, "belief": 8.0}
"""Issue kind -> seconds to keep polling while gossip is still propagating, as in a new cluster.

A Redis node announces a new role only with its next pings: up to 7.5 seconds later on a busy machine. A primary that
had lost the majority reports ok up to 5 seconds later (`CLUSTER_MAX_REJOIN_DELAY`). An issue that lasts longer is a
fault.
"""


async def gather(
    clients: Clients, known: AnyEvidence, vantages: Sequence[ProbeOrigin], reporter: Reporter
) -> AnyEvidence:
    """Query every node and probe its addresses from every origin, without changing anything.

    This takes about a second, or longer if a node or port is unresponsive.
    """
    evidence = await gather_reports(clients, known, reporter, quick=False)
    running = {name for name, server in evidence.servers.items() if server.state in ("running", "paused")}
    places = [each for each in vantages if not each.node or each.node in running]
    with reporter.phase("dial", "Testing connections", "Tested connections") as phase:
        dials = await dial_all(_dials_to_make(evidence, places), evidence.credentials.tls_context())
        if dials:
            phase.done_title = f"Tested {plural(len(dials), 'connection')}"
    stopped = (f"from inside {each.node}: its server does not run" for each in vantages if each not in places)
    return replace(evidence, dials=dials, untried=(*evidence.untried, *stopped))


async def gather_reports(clients: Clients, known: AnyEvidence, reporter: Reporter, *, quick: bool) -> AnyEvidence:
    """Query the nodes. With `quick`, the many nodes of a cluster are queried for details only if there is a fault."""
    nodes = plural(len(known.nodes), "node")
    with reporter.phase("ask", f"Asking {nodes}", f"Asked {nodes}"):
        evidence = await _poll_until_settled(clients, known)
        unlinked = evidence.unlinked
        if evidence.cluster_mode:
            evidence = replace(evidence, holders=await read_holders(clients, evidence.views))
            if quick and not (evidence.refusals or unlinked or differences(evidence.views)):
                return evidence
        details = await read_node_details(clients, responding_servers(evidence.views), links=evidence.cluster_mode)
        return replace(
            evidence,
            details=details,
            barred=await read_barred(clients, unlinked, details),
            wrong_logins=await read_wrong_logins(clients, evidence.logins_to_check),
            untried=(*evidence.untried, *_refused(details)),
        )


async def _poll_until_settled(clients: Clients, known: AnyEvidence) -> AnyEvidence:
    """Add a health check. Unhealthy nodes are polled again after a pause, unless `previous_views` is already set."""
    began = anyio.current_time()
    before = known.before
    while True:
        health = await check_health(clients, known.watcher)
        evidence = replace(known, views=health.views, before=before, refusals=health.refusals)
        agreement = evidence.judge()
        is_fine = agreement.healthy and not (evidence.cluster_mode and differences(health.views))
        seconds = _seconds_to_keep_asking(agreement) if evidence.cluster_mode else 0
        if is_fine or known.before or (before and anyio.current_time() - began > seconds):
            break
        before = health.views
        await anyio.sleep(SETTLE_SECONDS)
    if health.read_only:
        return replace(evidence, untried=(f"to write: {known.watcher} may not write on any primary", *known.untried))
    return evidence


def _seconds_to_keep_asking(agreement: HealthReport) -> float:
    if agreement.of("silent"):
        return SETTLE_SECONDS
    kinds = {doubt.kind for doubt in agreement.doubts}
    if not agreement.only(*GOSSIP_SECONDS):
        # The other issues explain these two.
        kinds -= {"state", "address"}
    gossip_waits = [seconds for kind, seconds in GOSSIP_SECONDS.items() if kind in kinds]
    return min(gossip_waits, default=SETTLE_SECONDS)


def _dials_to_make(evidence: Evidence, places: Sequence[ProbeOrigin]) -> Iterable[tuple[ProbeOrigin, ProbeTarget]]:
    if isinstance(evidence, ReplicationEvidence):
        return [(place, target) for place in places for target in _handed_out(evidence)]
    unlinked = [(doubt.node, doubt.about) for doubt in evidence.agree().of("link", "unknown", "flag")]
    return choose_dials(targets(evidence.nodes, evidence.views), places, unlinked)


def _handed_out(evidence: ReplicationEvidence) -> list[ProbeTarget]:
    """Return the addresses that Sentinels advertise to clients."""
    return [
        ProbeTarget(name, "data", watched.address, for_nodes=False)
        for sentinel in evidence.answering_sentinels.values()
        for name, watched in watched_by(sentinel).items()
        # Addresses meant for remote clients need not be reachable from this machine.
        if name in evidence.nodes and not (evidence.cluster and evidence.nodes[name].outward)
    ]


def _refused(details: Mapping[str, NodeDetails]) -> Iterator[str]:
    """Describe the commands that nodes refused. Managed services rename some commands."""
    refusals: dict[tuple[str, str], list[str]] = {}
    for name, each in details.items():
        for command, reply in each.refused.items():
            reason, _, _ = reply.partition(", with args beginning with")
            refusals.setdefault((command, reason), []).append(name)
    for (command, reply), names in refusals.items():
        yield f"`{command}`, which {listing(names, 3)} refused: {reply}"
