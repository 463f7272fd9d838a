"""Finds out what is wrong with a cluster: gathers evidence, diagnoses it, and plans the repairs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from valkey_bootstrap.doctor.advice import THEN
from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.diagnose_replicated import diagnose_replicated
from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.gather import gather, gather_reports
from valkey_bootstrap.doctor.local_servers import with_local_facts
from valkey_bootstrap.doctor.needs import Complete, Direct, Turn
from valkey_bootstrap.doctor.stray_keys import with_stray_keys
from valkey_bootstrap.doctor.watch_copies import watch_copies
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.advice.lost_files import find_lost_files
from valkey_bootstrap.operations.advice.plan import plan_repairs
from valkey_bootstrap.operations.advice.rehearsal import Rehearsal
from valkey_bootstrap.operations.advice.replicated_facts import gather_replicated
from valkey_bootstrap.operations.advice.replicated_plan import plan_replicated_repairs
from valkey_bootstrap.operations.advice.steps import RepairStep
from valkey_bootstrap.operations.observe.runtime_facts import known_of, with_runtime_facts
from valkey_bootstrap.operations.observe.status import Status, make_status, observed_state, with_stopped
from valkey_bootstrap.operations.security.open_nodes import closing_advice, find_open_nodes, open_text, open_warning
from valkey_bootstrap.operations.state.cluster_state import ClusterState, read_state
from valkey_bootstrap.operations.state.fault_kinds import effect_of
from valkey_bootstrap.operations.state.table import Condition
from valkey_bootstrap.planning.addressing import EVERYWHERE, LOOPBACK, Address
from valkey_bootstrap.planning.open_sentinels import describe_open_sentinels, sentinel_auth_command
from valkey_bootstrap.planning.plan import FORMAT_VERSION, Node
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.deployment import Deployment, Managed, interrupted
from valkey_bootstrap.reconcile.rules.views import answering_nodes
from valkey_bootstrap.reconcile.users import read_users
from valkey_bootstrap.runtimes.stored_state import InjectedFault

_ALL_INTERFACES = (EVERYWHERE, "::", "")
"""The hosts of a port that is published on every address of this machine."""


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The result of a diagnosis.

    Args:
        status: the state of the cluster, as its nodes report it.
        findings: what is wrong, errors first.
        evidence: the facts that the findings are based on.
        remap: announced address -> the address that works from this machine, for clients that can map addresses. It is
            empty if clients on this machine can use the announced addresses.
        steps: the plan that repairs all findings: each step once, in the order in which they work.
        notes: what clients have to know, although it is no fault: which nodes ask for a password.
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
        """Return the JSON form: that of `Status`, with ``findings``, ``steps``, ``notes``, ``dials`` and more."""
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
    """Find out what is wrong with a cluster. With `quick`, the nodes are only asked, and no address is dialled."""
    if deployment.discovery.has_slots:
        return await _examine_cluster(deployment, reporter, quick=quick)
    return await _examine_replicated(deployment, reporter, quick=quick)


async def _examine_cluster(deployment: Deployment, reporter: Reporter, *, quick: bool) -> Diagnosis:
    async with deployment.clients() as clients:
        unfinished = await interrupted(deployment, clients)
        known = replace(known_of(deployment), expected=unfinished.settings, finishing=unfinished.command)
        total = len(deployment.nodes)
        if quick:
            with reporter.phase("ask", f"Asking {plural(total, 'node')}", f"Asked {plural(total, 'node')}"):
                evidence = await gather_reports(clients, known)
        else:
            known, vantages = await with_runtime_facts(deployment, known)
            evidence = await with_local_facts(await gather(clients, known, vantages, reporter))
            evidence = await _with_lost_files(deployment, evidence)
            evidence = await with_stray_keys(clients, evidence)
        evidence = await watch_copies(clients, evidence, reporter)
        answering = clients.only(answering_nodes(evidence.views))
        evidence = replace(evidence, users=await read_users(answering))
        state = await observed_state(deployment, clients, evidence.views)
    open_nodes = await find_open_nodes(deployment, evidence.views)
    # All other findings may follow from faults that were caused on purpose.
    findings = _on_purpose(deployment, state.stored.faults) or _with_unfinished_work(diagnose(evidence), state)
    if open_nodes:
        findings += (_open_to_all(deployment, open_nodes, closing_advice(deployment)),)
    steps = plan_repairs(findings, evidence, Rehearsal(deployment, state.lasting))
    views = await with_stopped(deployment, evidence.views)
    status = make_status(deployment, state, views, evidence.refusals, evidence.before)
    status = replace(status, unprotected=open_warning(deployment, open_nodes))
    return Diagnosis(status, _with_steps(findings, steps), evidence, remap(deployment.nodes, evidence), steps)


async def _examine_replicated(deployment: Deployment, reporter: Reporter, *, quick: bool) -> Diagnosis:
    async with deployment.all_clients() as clients:
        evidence = await gather_replicated(deployment, clients, reporter, quick=quick)
        state = await read_state(deployment)
    # All other findings may follow from faults that were caused on purpose.
    findings = _on_purpose(deployment, state.stored.faults)
    findings = findings or _with_unfinished_work(diagnose_replicated(evidence), state)
    if isinstance(deployment, Managed) and deployment.record.blank:
        state = replace(state, finishing=state.finishing or deployment.finishing)
        findings = _of_interrupted_creation(findings)
    logged_in = {name: view for name, view in evidence.views.items() if evidence.logins[name].password}
    open_nodes = await find_open_nodes(deployment, logged_in)
    if open_nodes:
        by_hand = f"switch that user off: {evidence.change('ACL SETUSER default off', nodes=open_nodes)}"
        advice = closing_advice(deployment) if deployment.runtime else by_hand
        findings += (_open_to_all(deployment, open_nodes, advice),)
    findings += _open_sentinels(deployment)
    steps = plan_replicated_repairs(findings, evidence)
    status = make_status(deployment, state, await with_stopped(deployment, evidence.views), evidence.refusals)
    if deployment.runtime is not None:
        status = replace(status, unprotected=open_warning(deployment, open_nodes))
    notes = tuple(filter(None, [evidence.password_note]))
    return Diagnosis(status, _with_steps(findings, steps), evidence, {}, steps, notes)


def _of_interrupted_creation(findings: Sequence[Finding]) -> tuple[Finding, ...]:
    """Replace the findings about nodes that do not run, where no node has files."""
    others = [finding for finding in findings if finding.cause not in ("server-stopped", "server-missing")]
    if len(others) == len(findings):
        return tuple(findings)
    words = "no server has files: the creation was interrupted, or they were deleted"
    return (Finding("", "unfinished", words, needs=(Complete("start them empty"),)), *others)


def _open_to_all(deployment: Deployment, nodes: Sequence[str], advice: str) -> Finding:
    needs = (Direct(advice, Turn.GROW),)
    return Finding("", "open-to-all", open_text(deployment, nodes), setting="ACL", level="warning", needs=needs)


def _open_sentinels(deployment: Deployment) -> tuple[Finding, ...]:
    if not isinstance(deployment, Managed):
        return ()
    danger = describe_open_sentinels(deployment.spec, deployment.record.announcement)
    if not danger:
        return ()
    advice = f"give them the servers' password, which their clients then need: {sentinel_auth_command(deployment.name)}"
    return (Finding("", "open-sentinels", danger, level="warning", needs=(Direct(advice, Turn.GROW),)),)


async def _with_lost_files(deployment: Deployment, evidence: Evidence) -> Evidence:
    """Add which stopped servers have lost their keys, as `start` would find out."""
    stopped = [name for name, server in evidence.servers.items() if server.state in ("stopped", "missing")]
    if not isinstance(deployment, Managed) or not stopped:
        return evidence
    return replace(evidence, lost_files=await find_lost_files(deployment, stopped, evidence))


def _with_steps(findings: Sequence[Finding], steps: Sequence[RepairStep]) -> tuple[Finding, ...]:
    """Return the findings, each with the steps that are for it as its repair."""
    return tuple(
        replace(finding, repair=THEN.join(step.text for step in steps if position in step.findings), needs=())
        for position, finding in enumerate(findings)
    )


def _on_purpose(deployment: Deployment, faults: Sequence[InjectedFault]) -> tuple[Finding, ...]:
    needs = (Direct(f"undo it: {deployment.command('heal')}"),)
    return tuple(Finding(name, "on-purpose", effect_of(fault), needs=needs) for fault in faults for name in fault.nodes)


def _with_unfinished_work(findings: Sequence[Finding], state: ClusterState) -> tuple[Finding, ...]:
    """Add the interrupted work that the nodes do not show, or show as something else."""
    unfinished = []
    for each in state.lasting:
        if each.condition is Condition.PROTECTING and any(finding.level == "error" for finding in findings):
            # The nodes that have the password refuse this tool and each other.
            return (Finding("", "unfinished", each.text, needs=(Direct(each.advice),)),)
        if each.condition in (Condition.PROTECTING, Condition.SETTING, Condition.LOADING):
            needs = (Direct(each.advice, Turn.GROW),)
            unfinished.append(Finding("", "unfinished", each.text, level="warning", needs=needs))
        if each.condition in (Condition.RESHAPING, Condition.UPGRADING):
            finish = Complete("unless that command is still at work, finish it")
            unfinished.append(Finding("", "unfinished", each.text, level="warning", needs=(finish,)))
            # These settings belong to that command.
            findings = [finding for finding in findings if finding.cause != "formation-settings"]
    return (*findings, *unfinished)


def remap(nodes: Sequence[Node], evidence: Evidence) -> dict[Address, Address]:
    """Map announced addresses that clients on this machine cannot reach to addresses that they can reach.

    Announced addresses without such an alternative are left out.
    """
    reached = {(dial.node, dial.address) for dial in evidence.dials if not dial.source and dial.outcome == "open"}
    answering = answering_nodes(evidence.views)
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
    """Return the address that a client on this machine dials to reach a listening socket."""
    if address.host in _ALL_INTERFACES:
        return Address(LOOPBACK, address.port)
    return address
