"""Stops the canary nodes of a failed upgrade in such a way that the old binary can start them again."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.drivers.cluster.nodes_conf import read_claims
from valkey_bootstrap.operations.nodes.binary_compat import stored_rdb_version, with_rdb_version
from valkey_bootstrap.planning.server_config import aof_enabled, empty_data_files
from valkey_bootstrap.planning.server_versions import can_read_rdb, can_transfer_keys
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.reconcile.capabilities import with_rdb_versions
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.slot_claims import is_owned_elsewhere
from valkey_bootstrap.reconcile.rules.views import parse_info, responding_servers


async def kill_without_saving(
    names: Sequence[str], old: ServerInfo, cluster: ManagedDeployment, clients: Clients
) -> None:
    """Kill upgraded primaries that would overwrite their only RDB snapshot with one that `old` cannot read.

    Raises:
        Conflict: clients have written to such a primary in the meantime.
    """
    if aof_enabled(cluster.spec.settings):
        return
    nodes = await with_rdb_versions(responding_servers(await clients.only(names).poll_with_retries()), clients)
    newer = [name for name, view in nodes.items() if view.slots and not can_transfer_keys(view, old)]
    replies, _ = await run_per_node(newer, lambda name: clients.run(name, ("INFO", "persistence")))
    for name, [reply] in replies.items():
        if parse_info(str(reply)).get("rdb_changes_since_last_save") != "0":
            raise Conflict(
                f"{name} cannot be rolled back to {old}: it has accepted writes and saves them in a newer format",
                code="data-loss",
                hint="run the same command again to continue",
            )
        await cluster.runtime.control(cluster.name, name, "kill")


async def drop_newer_files(names: Sequence[str], old: ServerInfo, cluster: ManagedDeployment, clients: Clients) -> None:
    """Clear the data files of stopped replicas if the `old` binary cannot read them. The replicas then resync."""
    runtime = cluster.runtime
    record = (await cluster.refreshed()).record
    old = await with_rdb_version(old, runtime)
    others = responding_servers(await clients.only(record.running).poll_with_retries())
    claims = await read_claims(runtime, cluster.name, names)
    for name in names:
        if not is_owned_elsewhere(claims.get(name), others):
            continue
        rdb_format = await stored_rdb_version(name, record, runtime)
        if not can_read_rdb(old, rdb_format):
            await runtime.put(cluster.name, name, empty_data_files(cluster.spec.settings))
