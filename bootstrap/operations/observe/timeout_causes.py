"""Explains why a cluster was not ready in time: what each node is missing, and the likely causes.

Permanent failures, which waiting cannot fix, are reported long before the deadline.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

import anyio

from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.gather import SETTLE_SECONDS, gather
from valkey_bootstrap.doctor.rules.permanent_failures import lasting
from valkey_bootstrap.errors import NotConverged
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.observe.runtime_facts import known_of, with_engine_facts, with_runtime_facts
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.loop import look_seconds
from valkey_bootstrap.reconcile.nodes import Credentials
from valkey_bootstrap.reconcile.rules.convergence import check_converged, summarize
from valkey_bootstrap.reconcile.rules.placeholder_primary import never_met
from valkey_bootstrap.reconcile.rules.views import PollFailure, Views
from valkey_bootstrap.reconcile.stalls import StallDetector
from valkey_bootstrap.runtimes.base import ProbeOrigin

EVIDENCE_SECONDS = 8.0

LOOKS = 3
"""How many consecutive checks must find a cause. Packet loss and delayed gossip can mimic some permanent failures."""


@dataclass(frozen=True, slots=True)
class TimeoutDiagnoser:
    """Diagnoses why the planned servers fail to form a cluster."""

    plan: Plan
    clients: Clients
    credentials: Credentials
    vantages: Sequence[ProbeOrigin]
    managed: bool

    async def explain_timeout(self, seconds: float, reporter: Reporter) -> NotConverged:
        """Return the error for an expired deadline, spending at most `EVIDENCE_SECONDS` on gathering evidence."""
        evidence = Evidence(dict.fromkeys(self.clients.names, PollFailure("does not answer", "no-answer")))
        with anyio.move_on_after(EVIDENCE_SECONDS):
            evidence = replace(self._known(), views=await self.clients.poll())
            known, vantages = await self._with_containers()
            # Pause once to let handshakes finish. Setting `before` gives the nodes no further time to converge.
            await anyio.sleep(SETTLE_SECONDS)
            evidence = await gather(self.clients, replace(known, before=evidence.views), vantages, reporter)
        return self._error(evidence, diagnose(evidence), seconds)

    async def lasting_cause(self, stalls: StallDetector) -> NotConverged:
        """Wait until a permanent failure is confirmed, and return its error."""
        evidence, found = await _await_lasting(self.clients, self._known(), self.vantages, stalls)
        # Deferred until now, since most formations do not need a container engine.
        known, vantages = await self._with_containers()
        if known.servers:
            known = replace(known, before=evidence.views)
            evidence = await gather(self.clients, known, vantages, Reporter(self.plan.name))
            found = lasting(evidence, diagnose(evidence)) or found
        return self._error(evidence, found, 0)

    async def containers_hint(self, views: Views) -> str:
        """Return `_container_address_hint` if the servers run in containers on this machine."""
        known, _ = await self._with_containers()
        return _formation_inside(replace(known, views=views), self.plan)

    def _known(self) -> Evidence:
        nodes = {node.name: node.addresses for node in self.plan.nodes}
        cluster = self.plan.name if self.managed else ""
        return Evidence(nodes=nodes, announced=self.plan.announced, cluster=cluster, credentials=self.credentials)

    async def _with_containers(self) -> tuple[Evidence, Sequence[ProbeOrigin]]:
        """Return the initial evidence and the probe origins. External servers may run in local containers."""
        if self.managed:
            return self._known(), self.vantages
        return await with_engine_facts(self._known())

    def _error(self, evidence: Evidence, findings: Sequence[Finding], seconds: float) -> NotConverged:
        causes: dict[str, str] = {}
        hint = _formation_inside(evidence, self.plan)
        for finding in findings:
            # If the nodes of a new cluster simply have not met yet, the timeout was too short. That is not a cause.
            if finding.level == "error" and not (finding.cause == "unknown" and never_met(evidence.views)):
                causes.setdefault(finding.node or "cluster", finding.text)
                hint = hint or finding.repair
        return not_converged(self.plan, evidence.views, seconds=seconds, causes=causes, hint=hint)


async def lasting_findings(
    deployment: Deployment, clients: Clients, stalls: StallDetector, awaited: Collection[str] | None = None
) -> Sequence[Finding]:
    """Monitor an existing deployment until permanent failures are confirmed, and return their findings.

    Only failures that block the `awaited` nodes count. None means all nodes.
    """
    known = known_of(deployment)
    vantages: Sequence[ProbeOrigin] = ()
    if known.cluster_mode:
        known, vantages = await with_runtime_facts(deployment, known)
    _, found = await _await_lasting(clients, known, vantages, stalls, awaited)
    return found


async def wait_for_permanent_failure(
    deployment: Deployment, clients: Clients, stalls: StallDetector, what: str, awaited: Collection[str] | None = None
) -> NotConverged:
    """Wait for a permanent failure of an existing cluster, and return an error whose message starts with `prefix`."""
    found = await lasting_findings(deployment, clients, stalls, awaited)
    causes = {finding.node or "cluster": finding.text for finding in found}
    return NotConverged(f"{what}: {_first_causes(causes)}", hint=found[0].repair, nodes=causes)


def _first_causes(causes: Mapping[str, str]) -> str:
    """Format the first few causes for an error message, each prefixed with its node name."""
    return listing([f"{node}: {cause}" for node, cause in causes.items()], 3, separator="; ")


async def _await_lasting(
    clients: Clients,
    known: Evidence,
    vantages: Sequence[ProbeOrigin],
    stalls: StallDetector,
    awaited: Collection[str] | None = None,
) -> tuple[Evidence, Sequence[Finding]]:
    """Diagnose repeatedly until permanent failures are confirmed. Return the evidence and their findings.

    Each check waits for a stall. While nothing is suspected, the interval between checks also grows, since most
    permanent failures are present from the start.
    """
    looks_in_a_row: Counter[tuple[str, str]] = Counter()  # by node and cause
    quick = [each for each in vantages if not each.slow]
    first_pause = look_seconds(len(known.nodes))
    pause = first_pause
    while True:
        await stalls.wait_for_stall()
        began = anyio.current_time()
        known = replace(known, before=known.views or await clients.poll())
        known = await gather(clients, known, quick, Reporter(known.cluster))
        findings = lasting(known, diagnose(known), awaited)
        found = {(each.node, each.cause): each for each in findings}
        looks_in_a_row = Counter({key: looks_in_a_row[key] + 1 for key in found})
        certain = [finding for key, finding in found.items() if looks_in_a_row[key] >= LOOKS]
        if certain:
            return known, certain
        if found:
            pause = first_pause / 2
        else:
            pause *= 2
        # A check takes a second if an address does not respond.
        await anyio.sleep(max(0, began + pause - anyio.current_time()))


def _formation_inside(evidence: Evidence, plan: Plan) -> str:
    """Return a hint to form the cluster with the containers' own addresses, if their published ports were used."""
    given = {node.addresses.meet.host for node in plan.nodes}
    if evidence.cluster or not all(server.addresses for server in evidence.servers.values()) or not evidence.servers:
        return ""
    if given <= {address for server in evidence.servers.values() for address in server.addresses}:
        return ""
    return f"give the containers' own addresses: {evidence.repair_command('--replicas', str(plan.spec.replicas))}"


def not_converged(plan: Plan, views: Views, *, seconds: float, causes: Mapping[str, str], hint: str) -> NotConverged:
    """Return an error that lists what each node is missing, and the likely causes.

    `seconds` is 0 if more time would not help. `causes` holds the most certain finding for each node, and the
    cluster-wide one under the key "cluster".
    """
    agreement = check_converged(views, plan.announced)
    # This tool restricts access to the state of new servers itself. Any other restriction shows up in `causes`.
    agreement = replace(agreement, doubts=tuple(doubt for doubt in agreement.doubts if doubt.kind != "forbidden"))
    nodes = agreement.by_node()
    for node, cause in causes.items():
        lacking = nodes.get(node, "")
        if not lacking:
            nodes[node] = cause
        elif cause not in lacking:
            nodes[node] = f"{cause}; {lacking}"
    # The cluster may have become ready while the evidence was gathered.
    what = _first_causes(causes) or summarize(agreement, len(plan.nodes)) or "it took a little longer"
    outcome = f"was not ready after {seconds:g} s" if seconds else "cannot become ready"
    hint = hint or "allow more time with --timeout"
    return NotConverged(f'"{plan.name}" {outcome}: {what}', hint=hint, nodes=nodes)
