"""Collects all evidence for the doctor: from the nodes, the runtime and the files. Nothing is changed."""

from __future__ import annotations

from dataclasses import replace

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.gather import gather, gather_reports
from valkey_bootstrap.doctor.local_servers import with_local_facts
from valkey_bootstrap.doctor.replicated_evidence import ReplicatedEvidence
from valkey_bootstrap.doctor.stray_keys import with_stray_keys
from valkey_bootstrap.doctor.watch_copies import watch_copies
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.advice.lost_files import with_lost_files
from valkey_bootstrap.operations.observe.runtime_facts import known_of, with_runtime_facts
from valkey_bootstrap.operations.observe.status import with_stopped
from valkey_bootstrap.operations.replicated.notes import recall
from valkey_bootstrap.reconcile.clients import Clients, open_clients
from valkey_bootstrap.reconcile.deployment import Deployment, Managed, interrupted
from valkey_bootstrap.reconcile.nodes import ServerError
from valkey_bootstrap.reconcile.rules.views import Silent, Views, answering_nodes
from valkey_bootstrap.reconcile.users import read_users


async def collect_evidence(deployment: Deployment, clients: Clients, reporter: Reporter, *, quick: bool) -> Evidence:
    """Return the evidence. With `quick`, no address is dialled, and no log is read."""
    known = known_of(deployment)
    if known.cluster_mode:
        unfinished = await interrupted(deployment, clients)
        known = replace(known, expected=unfinished.settings, finishing=unfinished.command)
    if quick:
        evidence = await gather_reports(clients, known, reporter, quick=True)
    else:
        known, vantages = await with_runtime_facts(deployment, known)
        evidence = await with_local_facts(await gather(clients, known, vantages, reporter))
        if isinstance(deployment, Managed):
            evidence = await with_lost_files(deployment, evidence)
    if isinstance(evidence, ReplicatedEvidence):
        evidence = await _with_replicated_facts(deployment, evidence, quick=quick)
    elif not quick:
        evidence = await with_stray_keys(clients, evidence)
    evidence = await watch_copies(clients, evidence, reporter)
    return replace(evidence, users=await read_users(clients.only(answering_nodes(evidence.views))))


async def _with_replicated_facts(
    deployment: Deployment, evidence: ReplicatedEvidence, *, quick: bool
) -> ReplicatedEvidence:
    evidence = replace(evidence, locked=await _find_locked(deployment, evidence.views))
    if quick:
        evidence = replace(evidence, views=await with_stopped(deployment, evidence.views))
    if isinstance(deployment, Managed) and evidence.lost_files:
        evidence = replace(evidence, noted=(await recall(deployment)).lead.primary)
    return evidence


async def _find_locked(deployment: Deployment, views: Views) -> dict[str, bool]:
    """Return for each node that can be reached whether it refuses a client without a login."""
    reached = {name for name, view in views.items() if not isinstance(view, Silent) or view.code == "login"}
    addresses = {node.name: node.addresses.control for node in deployment.nodes if node.name in reached}
    anonymous = deployment.access.with_login(replace(deployment.credentials, user=None, password=None))
    async with open_clients(anonymous.connect, addresses) as clients:
        replies, errors = await run_per_node(addresses, lambda name: clients.run(name, ("PING",)))
    forbidden = {name: isinstance(reply, ServerError) and "NOPERM" in reply.text for name, [reply] in replies.items()}
    return forbidden | {name: True for name, error in errors.items() if error.code == "login-failed"}
