"""Collects all evidence for the doctor: from the nodes, the runtime and the files. Nothing is changed."""

from __future__ import annotations

import shutil
from dataclasses import replace

from valkey_bootstrap.concurrency import in_thread, run_per_node
from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.gather import gather_evidence, gather_reports
from valkey_bootstrap.doctor.local_servers import with_local_evidence
from valkey_bootstrap.doctor.query_nodes import find_script_refusals
from valkey_bootstrap.doctor.query_sentinels import wait_for_sentinel_discovery, with_sentinel_access
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.stray_keys import with_stray_keys
from valkey_bootstrap.doctor.watch_full_sync import observe_full_syncs
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.advice.lost_files import with_lost_files
from valkey_bootstrap.operations.drivers.replication.primary_file import load_primaries, read_shard
from valkey_bootstrap.operations.nodes.binary_compat import check_binary
from valkey_bootstrap.operations.observe.runtime_facts import initial_evidence, with_runtime_facts
from valkey_bootstrap.operations.plan_inputs import plan_existing
from valkey_bootstrap.reconcile.connections.all_nodes import Clients, open_clients
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment, find_interrupted_command
from valkey_bootstrap.reconcile.rules.views import PollFailure, Views, responding_servers
from valkey_bootstrap.reconcile.users import read_users


async def collect_evidence(deployment: Deployment, clients: Clients, reporter: Reporter, *, quick: bool) -> Evidence:
    """Collect the evidence. With `quick`, skip probing addresses and reading logs."""
    initial = initial_evidence(deployment)
    if initial.cluster_mode:
        unfinished = await find_interrupted_command(deployment, clients)
        initial = replace(initial, expected_settings=unfinished.settings, resume_command=unfinished.command)
    if isinstance(initial, ReplicationEvidence) and deployment.runtime is None:
        initial = replace(initial, has_valkey_cli=await in_thread(shutil.which, "valkey-cli") is not None)
    if quick:
        evidence = await gather_reports(clients, initial, reporter, quick=True)
    else:
        initial, origins = await with_runtime_facts(deployment, initial)
        evidence = await with_local_evidence(await gather_evidence(clients, initial, origins, reporter))
        if isinstance(deployment, ManagedDeployment):
            evidence = await with_lost_files(deployment, evidence)
            evidence = replace(evidence, start_error=await _find_start_error(deployment, clients))
    if isinstance(evidence, ReplicationEvidence):
        evidence = await _with_replication_evidence(deployment, clients, evidence, reporter, quick=quick)
    elif not quick:
        evidence = await with_stray_keys(clients, evidence)
        evidence = replace(evidence, script_refusals=await find_script_refusals(clients, evidence.views))
    evidence = await observe_full_syncs(clients, evidence, reporter)
    return replace(evidence, users=await read_users(clients.only(responding_servers(evidence.views))))


async def _with_replication_evidence(
    deployment: Deployment, clients: Clients, evidence: ReplicationEvidence, reporter: Reporter, *, quick: bool
) -> ReplicationEvidence:
    evidence = replace(evidence, requires_auth=await _probe_auth_required(deployment, evidence.views))
    if isinstance(deployment, ManagedDeployment) and _is_primary_unclear(evidence):
        recorded_primary = (await load_primaries(deployment)).current.primary
        shard = await read_shard(deployment, recorded_primary, evidence.views, deployment.running_servers)
        evidence = replace(evidence, shard=shard)
    if quick:
        return evidence
    evidence = await with_sentinel_access(clients, evidence)
    # Managed Sentinels are restarted instead. Other errors may be the reason, and are repaired first.
    if not evidence.cluster and _only_sentinels_lag(evidence):
        return await wait_for_sentinel_discovery(clients, evidence, reporter)
    return evidence


def _is_primary_unclear(evidence: ReplicationEvidence) -> bool:
    roles = [view.role for view in evidence.responding_servers.values()]
    return roles.count("primary") != 1 and bool(roles or evidence.lost_files)


def _only_sentinels_lag(evidence: ReplicationEvidence) -> bool:
    return {finding.cause for finding in diagnose(evidence) if finding.level == "error"} == {"sentinel-not-ready"}


async def _find_start_error(cluster: ManagedDeployment, clients: Clients) -> BootstrapError | None:
    """Run two checks of `start`: whether a removed network's subnet is free, and a local binary can read the data."""
    record = cluster.record
    stopped = [name for name in cluster.addresses if name not in record.running]
    try:
        if record.network_removed:
            await cluster.runtime.check_names(await plan_existing(cluster))
        elif stopped and record.network is None:
            reporter = Reporter(cluster.name, nested=True)
            await check_binary(await plan_existing(cluster), stopped, record, cluster.runtime, clients, reporter)
    except BootstrapError as error:
        if error.code in ("subnet-taken", "older-server"):
            return error
    return None


async def _probe_auth_required(deployment: Deployment, views: Views) -> dict[str, bool]:
    """Return, for each reachable node, whether it rejects unauthenticated clients."""
    reachable = {name for name, view in views.items() if not isinstance(view, PollFailure) or view.code == "login"}
    addresses = {node.name: node.addresses.control for node in deployment.nodes if node.name in reachable}
    anonymous = deployment.access.with_login(replace(deployment.credentials, user=None, password=None))
    async with open_clients(anonymous.connect, addresses) as clients:
        replies, errors = await run_per_node(addresses, lambda name: clients.run(name, ("PING",)))
    forbidden = {name: isinstance(reply, ServerError) and "NOPERM" in reply.text for name, [reply] in replies.items()}
    return forbidden | {name: True for name, error in errors.items() if error.code == "login-failed"}
