"""Collects all evidence for the doctor: from the nodes, the runtime and the files. Nothing is changed."""

from __future__ import annotations

from dataclasses import replace

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.gather import gather, gather_reports
from valkey_bootstrap.doctor.local_servers import with_local_facts
from valkey_bootstrap.doctor.query_sentinels import watch_sentinels, with_sentinel_access
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.stray_keys import with_stray_keys
from valkey_bootstrap.doctor.watch_full_sync import watch_copies
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.advice.lost_files import with_lost_files
from valkey_bootstrap.operations.drivers.replication.primary_file import read_shard, recall
from valkey_bootstrap.operations.nodes.binary_compat import check_program
from valkey_bootstrap.operations.observe.runtime_facts import known_of, with_runtime_facts
from valkey_bootstrap.operations.observe.status import with_stopped
from valkey_bootstrap.operations.plan_inputs import plan_with
from valkey_bootstrap.reconcile.clients import Clients, open_clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment, interrupted
from valkey_bootstrap.reconcile.nodes import ServerError
from valkey_bootstrap.reconcile.rules.views import PollFailure, Views, responding_servers
from valkey_bootstrap.reconcile.users import read_users


async def collect_evidence(deployment: Deployment, clients: Clients, reporter: Reporter, *, quick: bool) -> Evidence:
    """Collect the evidence. With `quick`, skip probing addresses and reading logs."""
    known = known_of(deployment)
    if known.cluster_mode:
        unfinished = await interrupted(deployment, clients)
        known = replace(known, expected=unfinished.settings, finishing=unfinished.command)
    if quick:
        evidence = await gather_reports(clients, known, reporter, quick=True)
    else:
        known, vantages = await with_runtime_facts(deployment, known)
        evidence = await with_local_facts(await gather(clients, known, vantages, reporter))
        if isinstance(deployment, ManagedDeployment):
            evidence = await with_lost_files(deployment, evidence)
            evidence = replace(evidence, start_error=await _find_start_error(deployment, clients))
    if isinstance(evidence, ReplicationEvidence):
        evidence = await _with_replicated_facts(deployment, clients, evidence, reporter, quick=quick)
    elif not quick:
        evidence = await with_stray_keys(clients, evidence)
    evidence = await watch_copies(clients, evidence, reporter)
    return replace(evidence, users=await read_users(clients.only(responding_servers(evidence.views))))


async def _with_replicated_facts(
    deployment: Deployment, clients: Clients, evidence: ReplicationEvidence, reporter: Reporter, *, quick: bool
) -> ReplicationEvidence:
    evidence = replace(evidence, locked=await _find_locked(deployment, evidence.views))
    if quick:
        evidence = replace(evidence, views=await with_stopped(deployment, evidence.views))
    if isinstance(deployment, ManagedDeployment) and _is_primary_in_doubt(evidence):
        noted = (await recall(deployment)).lead.primary
        shard = await read_shard(deployment, noted, evidence.views, deployment.running_servers)
        evidence = replace(evidence, shard=shard)
    if quick:
        return evidence
    evidence = await with_sentinel_access(clients, evidence)
    # Managed Sentinels are restarted instead. Other errors may be the reason, and are repaired first.
    if not evidence.cluster and _only_sentinels_lag(evidence):
        return await watch_sentinels(clients, evidence, reporter)
    return evidence


def _is_primary_in_doubt(evidence: ReplicationEvidence) -> bool:
    roles = [view.role for view in evidence.answering_servers.values()]
    return roles.count("primary") != 1 and bool(roles or evidence.lost_files)


def _only_sentinels_lag(evidence: ReplicationEvidence) -> bool:
    return {finding.cause for finding in diagnose(evidence) if finding.level == "error"} == {"sentinel-not-ready"}


async def _find_start_error(cluster: ManagedDeployment, clients: Clients) -> BootstrapError | None:
    """Run the check that makes `start` reject a binary that cannot read the data. A container keeps its image."""
    record = cluster.record
    stopped = [name for name in cluster.addresses if name not in record.running]
    if not stopped or record.network is not None:
        return None
    try:
        await check_program(await plan_with(cluster), stopped, record, cluster.runtime, clients, Reporter(cluster.name))
    except BootstrapError as error:
        if error.code == "older-server":
            return error
    return None


async def _find_locked(deployment: Deployment, views: Views) -> dict[str, bool]:
    """Return, for each reachable node, whether it rejects unauthenticated clients."""
    reached = {name for name, view in views.items() if not isinstance(view, PollFailure) or view.code == "login"}
    addresses = {node.name: node.addresses.control for node in deployment.nodes if node.name in reached}
    anonymous = deployment.access.with_login(replace(deployment.credentials, user=None, password=None))
    async with open_clients(anonymous.connect, addresses) as clients:
        replies, errors = await run_per_node(addresses, lambda name: clients.run(name, ("PING",)))
    forbidden = {name: isinstance(reply, ServerError) and "NOPERM" in reply.text for name, [reply] in replies.items()}
    return forbidden | {name: True for name, error in errors.items() if error.code == "login-failed"}
