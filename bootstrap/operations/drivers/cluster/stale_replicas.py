"""Keeps a replica that was frozen or disconnected from erasing the newer keys of its failed primary.

If such a replica wakes after its primary was flagged as failed, it is elected with its old data, and the primary then
syncs from it. A restarted replica does not stand for election until it has synced (`clusterHandleReplicaFailover` in
cluster_legacy.c).

Starting the primary first does not help, even once the flag is cleared: the replica still finds the old FAIL message in
its socket's buffer, and Valkey 9.1 then grants it the votes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.cluster.nodes_conf import read_claims
from valkey_bootstrap.operations.nodes.data_files import inspect_data
from valkey_bootstrap.operations.nodes.file_recovery import recreate_containers
from valkey_bootstrap.planning.server_config import aof_enabled
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.slot_claims import unavailable_primaries


async def kill_stale_replicas(ctx: ManagedContext, names: Collection[str]) -> None:
    """Kill each stale replica that is named, or whose primary is. If there are any, reload the record."""
    cluster = ctx.deployment
    stale = await _find_stale_replicas(ctx, names)
    for name, primary in stale.items():
        message = f"killing {name}, so that it resyncs at its next start: it may lack writes of {primary}"
        ctx.reporter.emit("note.made", message=message, important=True)
        # A clean shutdown would wake it first.
        await cluster.runtime.control(cluster.name, name, "kill")
    if stale:
        await ctx.all_clients.only(stale).disconnect()
        await ctx.switch_to(await cluster.refreshed())


async def _find_stale_replicas(ctx: ManagedContext, names: Collection[str]) -> dict[str, str]:
    """Return replica -> its failed primary, if that has newer data. Any other replica may hold the last copy."""
    cluster = ctx.deployment
    record = cluster.record
    isolated = record.running & (record.paused | ctx.state.lost_nodes)
    available = record.running - isolated
    failed = record.with_files - available
    if not isolated or len(failed) == 1:
        return {}
    await recreate_containers(ctx, cluster.names)
    claims = await read_claims(cluster.runtime, cluster.name, sorted(record.with_files))
    uses_aof = aof_enabled(cluster.spec.settings)

    stale = {}
    for replica, primary in unavailable_primaries(isolated, claims, available).items():
        # Case 1: the command affects neither of them.
        if replica not in names and primary not in names:
            continue
        # Case 2: the primary has its keys in memory. Without an AOF, that is then the only copy, so both must return.
        if primary in isolated:
            is_safe = uses_aof or (replica in names and primary in names)
            is_stale = is_safe and _may_have_failed_first(replica, primary, ctx.state.lost_since)
        # Case 3: the primary is stopped.
        else:
            is_stale = uses_aof and await _has_newer_aof(cluster, primary, replica)
        if is_stale:
            stale[replica] = primary
    return stale


def _may_have_failed_first(replica: str, primary: str, lost_since: Mapping[str, float]) -> bool:
    """The order is unknown if a signal or `docker pause` has suspended one of the nodes."""
    if replica not in lost_since or primary not in lost_since:
        return True
    return lost_since[replica] < lost_since[primary]


async def _has_newer_aof(cluster: ManagedDeployment, primary: str, replica: str) -> bool:
    """The replica's is newer if a power cut has emptied the primary's, or `CONFIG SET` has turned it off."""
    files = await inspect_data(cluster.runtime, cluster.record, [replica, primary])
    return files[primary].usable and files[primary].written_at >= files[replica].written_at
