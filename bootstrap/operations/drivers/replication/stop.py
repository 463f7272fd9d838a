"""Stops Sentinels, the primary and its replicas, in that order, so that no failover begins and no write is lost."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.primary_file import record_current_primary
from valkey_bootstrap.operations.drivers.replication.unfreeze import unfreeze_servers
from valkey_bootstrap.operations.nodes.shutdown import stop_servers


async def stop_replication(ctx: ManagedContext, running: Sequence[str]) -> None:
    """Stop running nodes of a deployment whose record was just read."""
    cluster = ctx.deployment
    frozen = await cluster.find_frozen_nodes()
    # A Sentinel has nothing to save, and a frozen one must not act on stale state.
    sentinels = [name for name in running if name in cluster.sentinels]
    await run_concurrently(partial(cluster.runtime.control, cluster.name, name, "kill") for name in sentinels)

    servers = [name for name in running if name in cluster.addresses]
    if servers:
        is_monitored = not cluster.record.running.intersection(cluster.sentinels).issubset(sentinels)
        primary = await record_current_primary(cluster, frozen, monitored=is_monitored)
        # A primary waits until its replicas have all writes, and for ten seconds if one of them is frozen.
        killed = await unfreeze_servers(cluster, frozen.intersection(servers), primary)
        await stop_servers(cluster, [name for name in servers if name == primary], ctx.reporter)
        await stop_servers(cluster, [name for name in servers if name != primary and name not in killed], ctx.reporter)
