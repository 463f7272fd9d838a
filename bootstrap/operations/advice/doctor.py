"""Runs the doctor: gathers evidence, diagnoses the problems, and plans the repairs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.planner import STEP_SEPARATOR
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, ManualAction, Turn
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.rules import single_container
from valkey_bootstrap.doctor.steps import RepairStep
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.advice.cluster_plan import ClusterPlanner
from valkey_bootstrap.operations.advice.collect_evidence import collect_evidence
from valkey_bootstrap.operations.advice.preflight import PreflightCheck
from valkey_bootstrap.operations.advice.replication_plan import ReplicationPlanner
from valkey_bootstrap.operations.observe.announced_host import StaleHostName, check_announced_host
from valkey_bootstrap.operations.observe.status import Status, check_route, make_status, mark_stopped, observed_state
from valkey_bootstrap.operations.security.auth_check import (
    check_client_auth,
    find_open_nodes,
    open_access_message,
    open_warning,
    require_auth_hint,
)
from valkey_bootstrap.operations.state.cluster_state import ClusterState
from valkey_bootstrap.operations.state.fault_kinds import describe_effect
from valkey_bootstrap.operations.state.policy_table import Condition
from valkey_bootstrap.planning.addressing import ALL_INTERFACES, LOOPBACK, Address
from valkey_bootstrap.planning.plan import FORMAT_VERSION, Node
from valkey_bootstrap.planning.sentinel_exposure import describe_open_sentinels, sentinel_auth_command
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.reconcile.rules.views import responding_servers
from valkey_bootstrap.runtimes.stored_state import InjectedFault

_STALE_HOST_SYMPTOMS = ("announce-host-unresolvable", "announced-unreachable")

_ALL_INTERFACES = (ALL_INTERFACES, "::", "")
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
                    "node": probe.node,
                    "port": probe.port,
                    "address": str(probe.address),
                    "from": probe.origin,
                    "outcome": probe.outcome,
                }
                for probe in self.evidence.probes
            ],
            "untried": list(self.evidence.skipped_checks),
            "remap": {str(announced): str(reachable) for announced, reachable in self.remap.items()},
        }


async def run_doctor(deployment: Deployment, reporter: Reporter, *, quick: bool = False) -> Diagnosis:
    """Diagnose a deployment of any mode. With `quick`, only query the nodes, without probing their addresses."""
    # 1. Gather the evidence.
    async with deployment.all_clients() as clients:
        evidence = await collect_evidence(deployment, clients, reporter, quick=quick)
        await check_route(deployment, evidence.views)
        state = await observed_state(deployment, clients, evidence.views)
    credentials = deployment.logins
    authenticated = {name: view for name, view in evidence.views.items() if credentials[name].password}
    open_nodes = await find_open_nodes(deployment, authenticated)
    client_auth_error = await check_client_auth(deployment)
    stale_host = await check_announced_host(deployment)

    # 2. Diagnose it. Injected faults replace the other findings, which may only be their symptoms. But they cannot
    #    be healed without the cluster's address.
    findings = _report_injected_faults(deployment, state.stored.faults)
    if not findings or deployment.needs_lost_address:
        findings = _with_pending_state(diagnose(evidence), state)
    if isinstance(deployment, ManagedDeployment) and deployment.record.blank and not evidence.cluster_mode:
        findings = _collapse_interrupted_creation(findings)
    findings += (*_report_open_nodes(deployment, evidence, open_nodes), *_check_open_sentinels(deployment))
    findings += _report_client_auth(client_auth_error)
    if stale_host:
        findings = _with_stale_host(findings, stale_host)

    # 3. Plan the repairs.
    steps = plan_repairs(findings, evidence, PreflightCheck(deployment, state.pending))

    views = await mark_stopped(deployment, evidence.views)
    status = make_status(deployment, state, views, evidence.refusals, evidence.previous_views)
    if evidence.supports_commands:
        status = replace(status, unprotected=open_warning(deployment, open_nodes), unresolved=str(stale_host or ""))
    remap = build_address_remap(deployment.nodes, evidence) if evidence.cluster_mode else {}
    return Diagnosis(status, _with_steps(findings, steps), evidence, remap, steps, evidence.notes)


def plan_repairs(findings: Sequence[Finding], evidence: Evidence, preflight: PreflightCheck) -> tuple[RepairStep, ...]:
    """Return the steps that repair all findings, in execution order. This function is pure."""
    if isinstance(evidence, ReplicationEvidence):
        return ReplicationPlanner(findings, evidence, preflight).plan()
    return ClusterPlanner(findings, evidence, preflight).plan()


def _collapse_interrupted_creation(findings: Sequence[Finding]) -> tuple[Finding, ...]:
    """Collapse the findings about stopped or missing nodes into one, for a deployment in which no node has files."""
    others = [finding for finding in findings if finding.cause not in ("server-stopped", "server-missing")]
    if len(others) == len(findings):
        return tuple(findings)
    message = "no server has any files: creation was interrupted, or the files were deleted"
    return (Finding("", "unfinished", message, needs=(CompleteFormation("start them empty"),)), *others)


def _report_open_nodes(deployment: Deployment, evidence: Evidence, nodes: Sequence[str]) -> tuple[Finding, ...]:
    if not nodes:
        return ()
    if evidence.supports_commands:
        advice = require_auth_hint(deployment)
    else:
        advice = f"disable that user: {evidence.config_command('ACL SETUSER default off', nodes=nodes)}"
    actions = (ManualAction(advice, Turn.GROW),)
    return (
        Finding(
            "", "open-to-all", open_access_message(deployment, nodes), setting="ACL", level="warning", needs=actions
        ),
    )


def _report_client_auth(error: NodeFailed | None) -> tuple[Finding, ...]:
    if error is None:
        return ()
    actions = (ManualAction(error.cli_hint, Turn.GROW),)
    return (Finding("", "client-auth-off", error.message, level="warning", needs=actions),)


def _check_open_sentinels(deployment: Deployment) -> tuple[Finding, ...]:
    if not isinstance(deployment, ManagedDeployment):
        return ()
    warning = describe_open_sentinels(deployment.spec, deployment.record.announcement)
    if not warning:
        return ()
    advice = f"set the servers' password on them and in their clients: {sentinel_auth_command(deployment.name)}"
    return (Finding("", "open-sentinels", warning, level="warning", needs=(ManualAction(advice, Turn.GROW),)),)


def _with_stale_host(findings: Sequence[Finding], stale_host: StaleHostName) -> tuple[Finding, ...]:
    """Name the cause and the repair in the findings about failed probes. Without such findings, add a warning."""
    actions = (ManualAction(stale_host.repair),)
    if not any(finding.cause in _STALE_HOST_SYMPTOMS for finding in findings):
        warning = Finding("", "announce-host-unresolvable", stale_host.message, level="warning", needs=actions)
        return (*findings, warning)
    explain = partial(replace, text=stale_host.message, repair="", needs=actions)
    return tuple(explain(finding) if finding.cause in _STALE_HOST_SYMPTOMS else finding for finding in findings)


def _with_steps(findings: Sequence[Finding], steps: Sequence[RepairStep]) -> tuple[Finding, ...]:
    """Return the findings, each with its `repair` set to the steps that address it."""
    return tuple(
        replace(finding, repair=STEP_SEPARATOR.join(step.text for step in steps if position in step.findings), needs=())
        for position, finding in enumerate(findings)
    )


def _report_injected_faults(deployment: Deployment, faults: Sequence[InjectedFault]) -> tuple[Finding, ...]:
    actions = (ManualAction(f"undo it: {deployment.command('heal')}"),)
    return tuple(
        Finding(name, "on-purpose", describe_effect(fault), needs=actions) for fault in faults for name in fault.nodes
    )


def _with_pending_state(findings: Sequence[Finding], state: ClusterState) -> tuple[Finding, ...]:
    """Add findings for interrupted operations that the nodes do not reveal, or that look like other faults."""
    unfinished = []
    for pending in state.pending:
        if pending.condition is Condition.PROTECTING and any(finding.level == "error" for finding in findings):
            # Nodes that already have the password reject this tool and each other.
            return (Finding("", "unfinished", pending.message, needs=(ManualAction(pending.hint),)),)
        if pending.condition in (Condition.PROTECTING, Condition.SETTING, Condition.LOADING):
            actions = (ManualAction(pending.hint, Turn.GROW),)
            unfinished.append(Finding("", "unfinished", pending.message, level="warning", needs=actions))
        if pending.condition in (Condition.RESHAPING, Condition.UPGRADING):
            finish = CompleteFormation("unless that command is still running, finish it")
            unfinished.append(Finding("", "unfinished", pending.message, level="warning", needs=(finish,)))
            # The temporary settings belong to the interrupted command.
            findings = [finding for finding in findings if finding.cause != "formation-settings"]
    return (*findings, *unfinished)


def build_address_remap(nodes: Sequence[Node], evidence: Evidence) -> dict[Address, Address]:
    """Map announced addresses that clients on this machine cannot reach to addresses that they can reach.

    Announced addresses without such an alternative are omitted.
    """
    is_single_container = single_container.is_seen_from_outside(evidence)
    if is_single_container:
        evidence = single_container.without_peer_probes(evidence)
    reached = {(probe.node, probe.address) for probe in evidence.probes if not probe.source and probe.outcome == "open"}
    responding = responding_servers(evidence.views)
    control_addresses = {node.name: node.addresses.control for node in nodes if node.name in responding}
    reached.update(control_addresses.items())
    alternatives: dict[Address, Address] = {}
    for probe in evidence.probes:
        if probe.source or probe.port != "data" or probe.outcome == "open":
            continue
        candidates = _published_addresses(evidence, probe.node)
        if probe.node in control_addresses:
            candidates.append(control_addresses[probe.node])
        for candidate in map(_to_local_address, candidates):
            if candidate != probe.address and (probe.node, candidate) in reached:
                alternatives.setdefault(probe.address, candidate)
    if is_single_container and alternatives:
        # The nodes whose mapped ports the user did not pass were not reached, but the engine knows these ports.
        for announced, published in single_container.published_addresses(evidence).items():
            alternatives.setdefault(announced, _to_local_address(published))
    return alternatives


def _published_addresses(evidence: Evidence, node: str) -> list[Address]:
    server = evidence.servers.get(node)
    if server is None:
        return []
    return [address for addresses in server.published.values() for address in addresses]


def _to_local_address(address: Address) -> Address:
    """Return the address that a client on this machine connects to in order to reach a listening socket."""
    if address.host in _ALL_INTERFACES:
        return Address(LOOPBACK, address.port)
    return address
