"""Runs the doctor: gathers evidence, diagnoses the problems, and plans the repairs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.planner import THEN
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, ManualAction, Turn
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.steps import RepairStep
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.advice.cluster_plan import ClusterPlanner
from valkey_bootstrap.operations.advice.collect_evidence import collect_evidence
from valkey_bootstrap.operations.advice.preflight import PreflightCheck
from valkey_bootstrap.operations.advice.replication_plan import ReplicationPlanner
from valkey_bootstrap.operations.observe.status import Status, make_status, observed_state, with_stopped
from valkey_bootstrap.operations.security.auth_check import closing_advice, find_open_nodes, open_text, open_warning
from valkey_bootstrap.operations.state.cluster_state import ClusterState
from valkey_bootstrap.operations.state.fault_kinds import effect_of
from valkey_bootstrap.operations.state.table import Condition
from valkey_bootstrap.planning.addressing import EVERYWHERE, LOOPBACK, Address
from valkey_bootstrap.planning.plan import FORMAT_VERSION, Node
from valkey_bootstrap.planning.sentinel_exposure import describe_open_sentinels, sentinel_auth_command
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.reconcile.rules.views import responding_servers
from valkey_bootstrap.runtimes.stored_state import InjectedFault

_ALL_INTERFACES = (EVERYWHERE, "::", "")
"""The host values of a port that is published on all interfaces of this machine."""


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The result of a diagnosis.

    Args:
        status: the state of the cluster, as its nodes report it.
        findings: the problems found, errors first.
        evidence: the facts that the findings are based on.
        remap: announced address -> the address that is reachable from this machine, for clients that support address
            remapping. Empty if clients on this machine can use the announced addresses.
        steps: the plan that repairs all findings, in execution order and without duplicates.
        notes: information for clients that does not indicate a fault: which nodes require a password.
    """

    status: Status
    findings: tuple[Finding, ...]
    evidence: Evidence
    remap: Mapping[Address, Address]
    steps: tuple[RepairStep, ...] = ()
    notes: tuple[str, ...] = ()

    @property
    def healthy(self) -> bool:
        """Whether there are no errors. A healthy cluster may still have warnings."""
        return not self.errors

    @property
    def errors(self) -> tuple[Finding, ...]:
        """The findings that are errors."""
        return tuple(finding for finding in self.findings if finding.level == "error")

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict: that of `Status`, plus findings, steps, notes, ``dials`` and more."""
        return {
            **self.status.as_dict(),
            "format_version": FORMAT_VERSION,
            "health": "ok" if self.healthy else "not ok",
            "findings": [finding.as_dict() for finding in self.findings],
            "steps": [step.as_dict() for step in self.steps],
            "notes": list(self.notes),
            "dials": [
                {
                    "node": dial.node,
                    "port": dial.port,
                    "address": str(dial.address),
                    "from": dial.vantage,
                    "outcome": dial.outcome,
                }
                for dial in self.evidence.dials
            ],
            "untried": list(self.evidence.untried),
            "remap": {str(announced): str(works) for announced, works in self.remap.items()},
        }


async def examine(deployment: Deployment, reporter: Reporter, *, quick: bool = False) -> Diagnosis:
    """Diagnose a deployment of any mode. With `quick`, only query the nodes, without probing their addresses."""
    # 1. Gather the evidence.
    async with deployment.all_clients() as clients:
        evidence = await collect_evidence(deployment, clients, reporter, quick=quick)
        state = await observed_state(deployment, clients, evidence.views)
    logins = deployment.logins
    logged_in = {name: view for name, view in evidence.views.items() if logins[name].password}
    open_nodes = await find_open_nodes(deployment, logged_in)

    # 2. Diagnose it. Injected faults replace the other findings, which may only be their symptoms.
    findings = _on_purpose(deployment, state.stored.faults) or _with_unfinished_work(diagnose(evidence), state)
    if isinstance(deployment, ManagedDeployment) and deployment.record.blank and not evidence.cluster_mode:
        findings = _of_interrupted_creation(findings)
    findings += (*_open_to_all(deployment, evidence, open_nodes), *_open_sentinels(deployment))

    # 3. Plan the repairs.
    steps = plan_repairs(findings, evidence, PreflightCheck(deployment, state.lasting))

    views = await with_stopped(deployment, evidence.views)
    status = make_status(deployment, state, views, evidence.refusals, evidence.before)
    if evidence.has_commands:
        status = replace(status, unprotected=open_warning(deployment, open_nodes))
    mapped = remap(deployment.nodes, evidence) if evidence.cluster_mode else {}
    return Diagnosis(status, _with_steps(findings, steps), evidence, mapped, steps, evidence.notes)


def plan_repairs(findings: Sequence[Finding], evidence: Evidence, rehearsal: PreflightCheck) -> tuple[RepairStep, ...]:
    """Return the steps that repair all findings, in execution order. This function is pure."""
    if isinstance(evidence, ReplicationEvidence):
        return ReplicationPlanner(findings, evidence, rehearsal).plan()
    return ClusterPlanner(findings, evidence, rehearsal).plan()


def _of_interrupted_creation(findings: Sequence[Finding]) -> tuple[Finding, ...]:
    """Collapse the findings about stopped or missing nodes into one, for a deployment in which no node has files."""
    others = [finding for finding in findings if finding.cause not in ("server-stopped", "server-missing")]
    if len(others) == len(findings):
        return tuple(findings)
    words = "no server has files: the creation was interrupted, or they were deleted"
    return (Finding("", "unfinished", words, needs=(CompleteFormation("start them empty"),)), *others)


def _open_to_all(deployment: Deployment, evidence: Evidence, nodes: Sequence[str]) -> tuple[Finding, ...]:
    if not nodes:
        return ()
    if evidence.has_commands:
        advice = closing_advice(deployment)
    else:
        advice = f"switch that user off: {evidence.change('ACL SETUSER default off', nodes=nodes)}"
    needs = (ManualAction(advice, Turn.GROW),)
    return (Finding("", "open-to-all", open_text(deployment, nodes), setting="ACL", level="warning", needs=needs),)


def _open_sentinels(deployment: Deployment) -> tuple[Finding, ...]:
    if not isinstance(deployment, ManagedDeployment):
        return ()
    danger = describe_open_sentinels(deployment.spec, deployment.record.announcement)
    if not danger:
        return ()
    advice = f"give them the servers' password, which their clients then need: {sentinel_auth_command(deployment.name)}"
    return (Finding("", "open-sentinels", danger, level="warning", needs=(ManualAction(advice, Turn.GROW),)),)


def _with_steps(findings: Sequence[Finding], steps: Sequence[RepairStep]) -> tuple[Finding, ...]:
    """Return the findings, each with its `repair` set to the steps that address it."""
    return tuple(
        replace(finding, repair=THEN.join(step.text for step in steps if position in step.findings), needs=())
        for position, finding in enumerate(findings)
    )


def _on_purpose(deployment: Deployment, faults: Sequence[InjectedFault]) -> tuple[Finding, ...]:
    needs = (ManualAction(f"undo it: {deployment.command('heal')}"),)
    return tuple(Finding(name, "on-purpose", effect_of(fault), needs=needs) for fault in faults for name in fault.nodes)


def _with_unfinished_work(findings: Sequence[Finding], state: ClusterState) -> tuple[Finding, ...]:
    """Add findings for interrupted operations that the nodes do not reveal, or that look like other faults."""
    unfinished = []
    for each in state.lasting:
        if each.condition is Condition.PROTECTING and any(finding.level == "error" for finding in findings):
            # Nodes that already have the password reject this tool and each other.
            return (Finding("", "unfinished", each.text, needs=(ManualAction(each.advice),)),)
        if each.condition in (Condition.PROTECTING, Condition.SETTING, Condition.LOADING):
            needs = (ManualAction(each.advice, Turn.GROW),)
            unfinished.append(Finding("", "unfinished", each.text, level="warning", needs=needs))
        if each.condition in (Condition.RESHAPING, Condition.UPGRADING):
            finish = CompleteFormation("unless that command is still at work, finish it")
            unfinished.append(Finding("", "unfinished", each.text, level="warning", needs=(finish,)))
            # The temporary settings belong to the interrupted command.
            findings = [finding for finding in findings if finding.cause != "formation-settings"]
    return (*findings, *unfinished)


def remap(nodes: Sequence[Node], evidence: Evidence) -> dict[Address, Address]:
    """Map announced addresses that clients on this machine cannot reach to addresses that they can reach.

    Announced addresses without such an alternative are omitted.
    """
    reached = {(dial.node, dial.address) for dial in evidence.dials if not dial.source and dial.outcome == "open"}
    answering = responding_servers(evidence.views)
    answered_at = {node.name: node.addresses.control for node in nodes if node.name in answering}
    reached.update(answered_at.items())
    alternatives: dict[Address, Address] = {}
    for dial in evidence.dials:
        if dial.source or dial.port != "data" or dial.outcome == "open":
            continue
        candidates = _published_addresses(evidence, dial.node)
        if dial.node in answered_at:
            candidates.append(answered_at[dial.node])
        for candidate in map(_from_this_machine, candidates):
            if candidate != dial.address and (dial.node, candidate) in reached:
                alternatives.setdefault(dial.address, candidate)
    return alternatives


def _published_addresses(evidence: Evidence, node: str) -> list[Address]:
    server = evidence.servers.get(node)
    if server is None:
        return []
    return [address for addresses in server.published.values() for address in addresses]


def _from_this_machine(address: Address) -> Address:
    """Return the address that a client on this machine connects to in order to reach a listening socket."""
    if address.host in _ALL_INTERFACES:
        return Address(LOOPBACK, address.port)
    return address
