"""Explains why a cluster was not ready in time: what each node lacks, and the likely causes.

If waiting cannot cure a cause, the error comes long before the deadline.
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
"""How many times in a row a cause must be found. Lost packets and late gossip look like some of these causes."""


@dataclass(frozen=True, slots=True)
class TimeoutDiagnoser:
    """Looks for the causes why planned servers do not become a cluster."""

    plan: Plan
    clients: Clients
    credentials: Credentials
    vantages: Sequence[ProbeOrigin]
    managed: bool

    async def explain_timeout(self, seconds: float, reporter: Reporter) -> NotConverged:
        """Return the error for a deadline that has passed, with the evidence that `EVIDENCE_SECONDS` allow."""
        evidence = Evidence(dict.fromkeys(self.clients.names, PollFailure("does not answer", "no-answer")))
        with anyio.move_on_after(EVIDENCE_SECONDS):
            evidence = replace(self._known(), views=await self.clients.poll())
            known, vantages = await self._with_containers()
            # One pause lets handshakes end. With `before`, nodes get no further time to agree.
            await anyio.sleep(SETTLE_SECONDS)
            evidence = await gather(self.clients, replace(known, before=evidence.views), vantages, reporter)
        return self._error(evidence, diagnose(evidence), seconds)

    async def lasting_cause(self, stalls: StallDetector) -> NotConverged:
        """Return the error as soon as a cause is certain that waiting cannot cure."""
        evidence, found = await _await_lasting(self.clients, self._known(), self.vantages, stalls)
        # Only now, since most formations need no container engine.
        known, vantages = await self._with_containers()
        if known.servers:
            known = replace(known, before=evidence.views)
            evidence = await gather(self.clients, known, vantages, Reporter(self.plan.name))
            found = lasting(evidence, diagnose(evidence)) or found
        return self._error(evidence, found, 0)

    async def containers_hint(self, views: Views) -> str:
        """Return the hint of `_formation_inside`, if the servers run in containers of this machine."""
        known, _ = await self._with_containers()
        return _formation_inside(replace(known, views=views), self.plan)

    def _known(self) -> Evidence:
        nodes = {node.name: node.addresses for node in self.plan.nodes}
        cluster = self.plan.name if self.managed else ""
        return Evidence(nodes=nodes, announced=self.plan.announced, cluster=cluster, credentials=self.credentials)

    async def _with_containers(self) -> tuple[Evidence, Sequence[ProbeOrigin]]:
        """Return what is known, and the places to dial from. External servers may run in containers of this machine."""
        if self.managed:
            return self._known(), self.vantages
        return await with_engine_facts(self._known())

    def _error(self, evidence: Evidence, findings: Sequence[Finding], seconds: float) -> NotConverged:
        causes: dict[str, str] = {}
        hint = _formation_inside(evidence, self.plan)
        for finding in findings:
            # That the nodes of a new cluster have not met yet is no cause: the time was too short.
            if finding.level == "error" and not (finding.cause == "unknown" and never_met(evidence.views)):
                causes.setdefault(finding.node or "cluster", finding.text)
                hint = hint or finding.repair
        return not_converged(self.plan, evidence.views, seconds=seconds, causes=causes, hint=hint)


async def lasting_findings(
    deployment: Deployment, clients: Clients, stalls: StallDetector, awaited: Collection[str] | None = None
) -> Sequence[Finding]:
    """Look at an existing deployment until causes are certain that waiting cannot cure, and return them.

    Only those count that hold up the `awaited` nodes. None stands for all.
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
    """Return the error for an existing cluster, which begins with `what`, as soon as waiting cannot cure a cause."""
    found = await lasting_findings(deployment, clients, stalls, awaited)
    causes = {finding.node or "cluster": finding.text for finding in found}
    return NotConverged(f"{what}: {_first_causes(causes)}", hint=found[0].repair, nodes=causes)


def _first_causes(causes: Mapping[str, str]) -> str:
    """Return the first few causes, each after the name of its node, for the message of an error."""
    return listing([f"{node}: {cause}" for node, cause in causes.items()], 3, separator="; ")


async def _await_lasting(
    clients: Clients,
    known: Evidence,
    vantages: Sequence[ProbeOrigin],
    stalls: StallDetector,
    awaited: Collection[str] | None = None,
) -> tuple[Evidence, Sequence[Finding]]:
    """Look for causes until some are certain that waiting cannot cure. Return the evidence and these findings.

    Each look waits for a stall. Without a suspicion, the pauses between the looks also get longer: most of these causes
    are there from the beginning.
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
        # A look takes a second if an address does not answer.
        await anyio.sleep(max(0, began + pause - anyio.current_time()))


def _formation_inside(evidence: Evidence, plan: Plan) -> str:
    """Return the hint to form a cluster at the containers' own addresses, if it was tried at their published ports."""
    given = {node.addresses.meet.host for node in plan.nodes}
    if evidence.cluster or not all(server.addresses for server in evidence.servers.values()) or not evidence.servers:
        return ""
    if given <= {address for server in evidence.servers.values() for address in server.addresses}:
        return ""
    return f"give the containers' own addresses: {evidence.repair_command('--replicas', str(plan.spec.replicas))}"


def not_converged(plan: Plan, views: Views, *, seconds: float, causes: Mapping[str, str], hint: str) -> NotConverged:
    """Return the error that says what each node lacks, and the likely causes.

    `seconds` is 0 if more time would not help. `causes` has the most certain finding of each node, and under the key
    "cluster" the one that concerns all nodes.
    """
    agreement = check_converged(views, plan.announced)
    # This tool hides the state of new servers itself. If others forbid it, that is among the causes.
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
