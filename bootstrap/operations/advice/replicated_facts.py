"""Collects the evidence about a deployment without cluster mode: from its nodes, its runtime and its files."""

from __future__ import annotations

from dataclasses import replace

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.doctor.file_repair import file_repair_command
from valkey_bootstrap.doctor.gather_replicated import ask_nodes, dial_handed_out
from valkey_bootstrap.doctor.local_servers import with_local_facts
from valkey_bootstrap.doctor.replicated_evidence import ReplicatedEvidence
from valkey_bootstrap.doctor.watch_copies import watch_copies
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.advice.lost_files import find_lost_files
from valkey_bootstrap.operations.observe.runtime_facts import known_of_replicated, with_runtime_facts
from valkey_bootstrap.operations.observe.status import with_stopped
from valkey_bootstrap.operations.replicated.notes import recall
from valkey_bootstrap.operations.servers.data_files import without_aof
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.clients import Clients, open_clients
from valkey_bootstrap.reconcile.deployment import Deployment, Managed
from valkey_bootstrap.reconcile.nodes import ServerError
from valkey_bootstrap.reconcile.rules.views import Silent, Views


async def gather_replicated(
    deployment: Deployment, clients: Clients, reporter: Reporter, *, quick: bool
) -> ReplicatedEvidence:
    """Return the evidence. With `quick`, the nodes are only asked. Nothing is changed."""
    nodes = plural(len(deployment.nodes), "node")
    with reporter.phase("ask", f"Asking {nodes}", f"Asked {nodes}"):
        evidence = await ask_nodes(clients, known_of_replicated(deployment))
        evidence = replace(evidence, locked=await _find_locked(deployment, evidence.views))
    if quick:
        evidence = replace(evidence, views=await with_stopped(deployment, evidence.views))
    else:
        with reporter.phase("dial", "Testing connections", "Tested connections"):
            of_runtime, _ = await with_runtime_facts(deployment, evidence)
            evidence = await with_local_facts(replace(evidence, servers=of_runtime.servers))
            evidence = await dial_handed_out(evidence)
        if isinstance(deployment, Managed) and not deployment.record.blank:
            evidence = await _with_files(deployment, evidence)
    return await watch_copies(clients, evidence, reporter)


async def _find_locked(deployment: Deployment, views: Views) -> dict[str, bool]:
    """Return for each node that can be reached whether it refuses a client without a login."""
    reached = {name for name, view in views.items() if not isinstance(view, Silent) or view.code == "login"}
    addresses = {node.name: node.addresses.control for node in deployment.nodes if node.name in reached}
    anonymous = deployment.access.with_login(replace(deployment.credentials, user=None, password=None))
    async with open_clients(anonymous.connect, addresses) as clients:
        replies, errors = await run_per_node(addresses, lambda name: clients.run(name, ("PING",)))
    forbidden = {name: isinstance(reply, ServerError) and "NOPERM" in reply.text for name, [reply] in replies.items()}
    return forbidden | {name: True for name, error in errors.items() if error.code == "login-failed"}


async def _with_files(cluster: Managed, evidence: ReplicatedEvidence) -> ReplicatedEvidence:
    """Add which servers have lost their files, and which one `start` takes for the primary."""
    runtime, record = cluster.runtime, cluster.record
    stopped = [name for name in cluster.addresses if name not in record.running]
    lost = await find_lost_files(cluster, stopped, evidence)
    # A replica replaces its files after each full sync.
    settled = [
        name for name, view in evidence.answering_servers.items() if not view.writes_files and view.link != "down"
    ]
    lost |= dict.fromkeys(await without_aof(runtime, record, record.with_files.intersection(settled)), "data")
    noted = (await recall(cluster)).lead.primary if record.with_files.intersection(stopped) else ""
    damaged = [name for name, kind in lost.items() if kind == "damaged"]
    repairs = {name: file_repair_command(record, name, evidence.log(name)) for name in damaged}
    return replace(evidence, lost_files=lost, noted=noted, file_repairs=repairs)
