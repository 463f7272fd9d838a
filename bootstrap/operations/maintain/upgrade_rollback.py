"""Stops the canary nodes of a failed upgrade in such a way that the old binary can start them again."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.drivers.cluster.nodes_conf import read_claims
from valkey_bootstrap.operations.nodes.binary_compat import stored_format, with_format
from valkey_bootstrap.planning.configuration import empty_data_files, saves_every_write
from valkey_bootstrap.planning.server_versions import reads_format, reads_keys_of
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.reconcile.capabilities import with_formats
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.slot_claims import kept_elsewhere
from valkey_bootstrap.reconcile.rules.views import parse_info, responding_servers


async def end_without_saving(
    names: Sequence[str], old: ServerInfo, cluster: ManagedDeployment, clients: Clients
) -> None:
    """Kill upgraded primaries that would overwrite their only RDB snapshot with one that `old` cannot read.

    Raises:
        Conflict: clients have written to such a primary in the meantime.
    """
    if saves_every_write(cluster.spec.settings):
        return
    nodes = await with_formats(responding_servers(await clients.only(names).poll_patiently()), clients)
    newer = [name for name, view in nodes.items() if view.myself.slots and not reads_keys_of(view, old)]
    replies, _ = await run_per_node(newer, lambda name: clients.run(name, ("INFO", "persistence")))
    for name, [reply] in replies.items():
        if parse_info(str(reply)).get("rdb_changes_since_last_save") != "0":
            raise Conflict(
                f"{name} cannot go back to {old}: it has taken writes, and saves them in a newer format",
                code="data-loss",
                hint="run the same command again to go on",
            )
        await cluster.runtime.control(cluster.name, name, "kill")


async def drop_newer_files(names: Sequence[str], old: ServerInfo, cluster: ManagedDeployment, clients: Clients) -> None:
    """Clear the data files of stopped replicas if the `old` binary cannot read them. The replicas then resync."""
    runtime = cluster.runtime
    record = (await cluster.refreshed()).record
    old = await with_format(old, runtime)
    others = responding_servers(await clients.only(record.running).poll_patiently())
    claims = await read_claims(runtime, cluster.name, names)
    for name in names:
        if not kept_elsewhere(claims.get(name), others):
            continue
        written = await stored_format(name, record, runtime)
        if not reads_format(old, written):
            await runtime.put(cluster.name, name, empty_data_files(cluster.spec.settings))
