"""Finds the servers that have lost their data files, as `start` would."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from valkey_bootstrap.doctor.aof_repair import file_repair_command
from valkey_bootstrap.doctor.evidence import Evidence, LostFiles
from valkey_bootstrap.doctor.rules.exit_causes import UNREADABLE_DATA, cause_in_log
from valkey_bootstrap.operations.drivers.cluster.nodes_conf import new_nodes_files, read_claims
from valkey_bootstrap.operations.nodes.data_files import inspect_data, read_files, without_aof
from valkey_bootstrap.planning.configuration import NODES_FILE, saves_every_write
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.replication_views import servers_of
from valkey_bootstrap.reconcile.rules.slot_claims import cluster_shards
from valkey_bootstrap.reconcile.rules.views import responding_servers


async def with_lost_files(cluster: ManagedDeployment, evidence: Evidence) -> Evidence:
    """Add which servers have lost their data files, and the commands that repair corrupt files."""
    runtime, record = cluster.runtime, cluster.record
    states = {name: server.state for name, server in evidence.servers.items()}
    stopped = [name for name in cluster.addresses if states.get(name) in ("stopped", "missing")]
    lost = await _find_lost_files(cluster, stopped, evidence) if stopped else {}
    # Only servers without cluster mode report, while running, whether they are rewriting files after a full sync.
    plain = servers_of(evidence.views)
    settled = record.with_files & {
        name for name, view in plain.items() if not view.writes_files and view.link != "down"
    }
    lost |= dict.fromkeys(await without_aof(runtime, record, settled), "data")
    damaged = [name for name, kind in lost.items() if kind == "damaged"]
    repairs = {name: file_repair_command(record, name, evidence.log(name)) for name in damaged}
    if damaged and evidence.cluster_mode and not responding_servers(evidence.views):
        shards = cluster_shards(await read_claims(runtime, record.name, record.with_files), ())
        evidence = replace(evidence, stored_shards=list(shards.values()))
    return replace(evidence, lost_files=lost, file_repairs=repairs)


async def _find_lost_files(
    cluster: ManagedDeployment, stopped: Collection[str], evidence: Evidence
) -> dict[str, LostFiles]:
    """Return what each of these stopped servers has lost, if anything."""
    runtime, record = cluster.runtime, cluster.record
    gone = record.empty.intersection(stopped)
    if cluster.discovery.has_slots:
        nodes_files = await read_files(runtime, record.name, stopped, NODES_FILE)
        gone = gone.difference(await new_nodes_files(runtime, record, nodes_files))
    data = await inspect_data(runtime, record, [name for name in stopped if name not in gone])
    lost: dict[str, LostFiles] = {}
    for name, files in data.items():
        if files.missing and saves_every_write(cluster.spec.settings):
            lost[name] = "data"
        elif files.corruption or cause_in_log(evidence.log(name)).name == UNREADABLE_DATA:
            lost[name] = "damaged"
    # Before the first start, no server has files.
    if not record.blank:
        lost |= dict.fromkeys(gone, "all")
    return lost
