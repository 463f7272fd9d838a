"""Finds the servers that have lost their data files, as `start` would."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from valkey_bootstrap.doctor.aof_repair import aof_repair_command
from valkey_bootstrap.doctor.evidence import Evidence, LostFiles
from valkey_bootstrap.doctor.rules.exit_causes import UNREADABLE_DATA, find_exit_cause
from valkey_bootstrap.operations.drivers.cluster.nodes_conf import read_claims, rebuild_lost_nodes_confs
from valkey_bootstrap.operations.nodes.data_files import find_nodes_without_aof, inspect_data, read_files
from valkey_bootstrap.planning.server_config import NODES_FILE, aof_enabled
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.replication_views import server_views
from valkey_bootstrap.reconcile.rules.slot_claims import cluster_shards
from valkey_bootstrap.reconcile.rules.views import responding_servers


async def with_lost_files(cluster: ManagedDeployment, evidence: Evidence) -> Evidence:
    """Add which servers have lost their data files, and the commands that repair corrupt files."""
    runtime, record = cluster.runtime, cluster.record
    states = {name: server.state for name, server in evidence.servers.items()}
    stopped = [name for name in cluster.addresses if states.get(name) in ("stopped", "missing")]
    if record.network is not None:
        # The files in a volume cannot be read without its container. `start` recreates that, and then checks them.
        stopped = [name for name in stopped if states[name] == "stopped" or name in record.empty]
    lost = await _find_lost_files(cluster, stopped, evidence) if stopped else {}
    # A replica replaces its files after a full sync.
    non_cluster = server_views(evidence.views)
    settled = record.with_files & {
        name for name, view in non_cluster.items() if not view.rewrites_aof and view.link != "down"
    }
    lost |= dict.fromkeys(await find_nodes_without_aof(runtime, record, settled), "data")
    corrupt = [name for name, kind in lost.items() if kind == "damaged"]
    repairs = {name: aof_repair_command(record, name, evidence.log(name)) for name in corrupt}
    if corrupt and evidence.cluster_mode and not responding_servers(evidence.views):
        shards = cluster_shards(await read_claims(runtime, record.name, record.with_files), ())
        evidence = replace(evidence, stored_shards=list(shards.values()))
    return replace(evidence, lost_files=lost, aof_repairs=repairs)


async def _find_lost_files(
    cluster: ManagedDeployment, stopped: Collection[str], evidence: Evidence
) -> dict[str, LostFiles]:
    """Return what each of these stopped servers has lost, if anything."""
    runtime, record = cluster.runtime, cluster.record
    gone = record.empty.intersection(stopped)
    if cluster.discovery.cluster_mode:
        nodes_files = await read_files(runtime, record.name, stopped, NODES_FILE)
        gone = gone.difference(await rebuild_lost_nodes_confs(runtime, record, nodes_files))
    data = await inspect_data(runtime, record, [name for name in stopped if name not in gone])
    lost: dict[str, LostFiles] = {}
    for name, files in data.items():
        if files.missing and aof_enabled(cluster.spec.settings):
            lost[name] = "data"
        elif files.corruption or find_exit_cause(evidence.log(name)).name == UNREADABLE_DATA:
            lost[name] = "damaged"
    # Before the first start, no server has files.
    if not record.blank:
        lost |= dict.fromkeys(gone, "all")
    return lost
