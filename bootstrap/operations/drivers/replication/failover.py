"""Promotes a replica: by a lossless switchover if the primary works, or by a forced failover if it is lost.

`SENTINEL FAILOVER` is not used. It lets the old primary accept writes for several seconds, which are then lost, and it
offers no choice of successor.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from functools import partial

import anyio

from valkey_bootstrap.errors import NotConverged, UsageError
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.convergence import await_links, await_offset, await_ready
from valkey_bootstrap.operations.drivers.replication.launch_with_roles import existing_servers
from valkey_bootstrap.operations.drivers.replication.primary_file import load_primaries, store_primary
from valkey_bootstrap.operations.drivers.replication.roles import REPLICAOF_NOWHERE, assign_roles, demote
from valkey_bootstrap.operations.drivers.replication.sentinels import kill_sentinels, start_sentinels
from valkey_bootstrap.operations.lookup.find import find_node
from valkey_bootstrap.operations.nodes.wait_progress import run_uninterrupted
from valkey_bootstrap.operations.observe.polling import ProgressCallback
from valkey_bootstrap.operations.observe.status import Status, make_status, mark_stopped, not_healthy_error
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.nodes import Unreachable
from valkey_bootstrap.reconcile.rules.replication_health import current_primary
from valkey_bootstrap.reconcile.rules.replication_views import sentinel_views, server_views
from valkey_bootstrap.reconcile.rules.topology import freshest_replica
from valkey_bootstrap.reconcile.rules.views import STOPPED, PollFailure, Views, responding_nodes

_NO_ANSWER = PollFailure("does not answer", "no-answer")

PAUSE_SECONDS = 10.0
"""The maximum time for which a primary pauses writes during a switchover, even if this process is killed."""


async def fail_over(ctx: ManagedContext, ref: str | int) -> Status:
    """Promote a replica, or the best replica of a primary."""
    node = await find_node(ctx.deployment, ref)
    await ctx.load_plan()
    to_poll = ctx.running - ctx.state.lost_nodes
    views = await ctx.all_clients.only(to_poll).poll_with_retries()
    primary = current_primary(views)
    successor = _choose_successor(ctx, node, views, primary)
    responding = responding_nodes(views)
    with ctx.reporter.phase("failover", f"Promoting {successor}", f"Promoted {successor}") as phase:
        on_progress = partial(phase.progress, 0)
        if primary is None:
            loss = "writes that it had not received are lost"
            restart_hint = f"to bring the other servers back, run {ctx.deployment.command('start')}"
            ctx.reporter.warn(f"no primary answers: {successor} takes over, and {loss}; {restart_hint}")
            await force_failover(ctx, successor, responding, on_progress)
        else:
            await switch_over(ctx, successor, await await_ready(ctx, responding, on_progress), on_progress)
        views = await await_ready(ctx, responding, on_progress)
    views = {name: views.get(name, _NO_ANSWER) for name in ctx.deployment.names}
    return make_status(ctx.deployment, ctx.state, await mark_stopped(ctx.deployment, views))


def _choose_successor(ctx: ManagedContext, node: Node, views: Views, primary: str | None) -> str:
    cluster = ctx.deployment
    servers = server_views(views)
    if node.sentinel:
        hint = f"name a server: {listing(list(cluster.addresses))}"
        raise UsageError(f"{node.name} is a Sentinel, which cannot become the primary", code="no-replica", hint=hint)
    if len(cluster.addresses) == 1:
        message = f"{node.name} is a primary without a replica, so no node can take over"
        raise UsageError(message, code="no-replica", hint="create it with --replicas 1")
    replicas = [name for name, view in servers.items() if view.follows is not None]
    health = cluster.topology.check_converged(views)
    # Without a primary, a replica that was never in sync may still be the last one with keys.
    is_primary = node.name == primary or (primary is None and node.name not in servers)
    is_disputed = primary is not None and bool(health.of("belief"))
    if is_disputed or not replicas or not (is_primary or node.name in replicas):
        absent = {name: _NO_ANSWER if name in ctx.running else STOPPED for name in cluster.names}
        raise not_healthy_error(cluster, cluster.topology.check_converged({**absent, **views}), len(cluster.names))
    return freshest_replica(replicas, servers) if is_primary else node.name


async def converge_replication(ctx: ManagedContext, layout: Layout | None, on_progress: ProgressCallback) -> Views:
    """Wait for convergence, and switch over if the layout names a different primary. None keeps the current one."""
    ctx = await ctx.refreshed()
    views = await await_ready(ctx, ctx.deployment.names, on_progress)
    if layout is None or layout.shards[0].primary == current_primary(views):
        return views
    await switch_over(ctx, layout.shards[0].primary, views, on_progress)
    return await await_ready(ctx, ctx.deployment.names, on_progress)


async def switch_over(ctx: ManagedContext, successor: str, views: Views, on_progress: ProgressCallback) -> None:
    """Swap the roles of a replica and the primary. `views` must come from nodes that are ready."""
    primary = current_primary(views)
    assert primary is not None, "the nodes are ready"
    await ctx.load_secrets()
    servers = list(server_views(views))
    sentinels = list(sentinel_views(views))

    async def change_roles() -> None:
        # The Sentinels would mistake the pause for a failure.
        await kill_sentinels(ctx, sentinels)
        stored = await load_primaries(ctx.deployment)
        record = stored.next_record(primary)
        try:
            async with _writes_paused(ctx, primary):
                await _await_last_write(ctx, primary, servers, on_progress)
                record = stored.next_record(successor)
                await store_primary(record, ctx.deployment, existing_servers(ctx))
                # Demote first: if this command is killed, there is no primary rather than two.
                await demote(ctx, primary, REPLICAOF_NOWHERE)
                await assign_roles(ctx, record, await ctx.all_clients.only(servers).poll_with_retries())
            await await_links(ctx, successor, servers, on_progress)
        finally:
            ctx.deadline.restart()
            await start_sentinels(ctx, sentinels, record, on_progress)

    await run_uninterrupted(change_roles, ctx.reporter, until=f"{successor} has taken over")


@asynccontextmanager
async def _writes_paused(ctx: ManagedContext, primary: str) -> AsyncIterator[None]:
    await ctx.all_clients.run_checked({primary: [("CLIENT", "PAUSE", f"{PAUSE_SECONDS * 1000:.0f}", "WRITE")]})
    try:
        yield
    finally:
        # If this fails, the pause expires on its own.
        with suppress(Unreachable):
            await ctx.all_clients.run(primary, ("CLIENT", "UNPAUSE"))


async def _await_last_write(
    ctx: ManagedContext, primary: str, servers: Collection[str], on_progress: ProgressCallback
) -> None:
    """Wait until the replicas have every write of the paused primary. Time out well before the pause expires."""
    seconds = PAUSE_SECONDS / 2
    with anyio.move_on_after(seconds):
        await await_offset(ctx, primary, set(servers) - {primary}, on_progress)
        return
    raise NotConverged(
        f"the replicas did not get the last writes of {primary} within {seconds:g} s, so it stays the primary",
        hint="run the same command again",
    )


async def force_failover(
    ctx: ManagedContext, successor: str, responding: Collection[str], on_progress: ProgressCallback
) -> None:
    """Promote a replica whose primary is lost. Only the `responding` nodes are reconfigured."""
    await ctx.load_secrets()
    servers = [name for name in ctx.deployment.addresses if name in responding]
    sentinels = [name for name in ctx.deployment.sentinels if name in responding]

    async def change_roles() -> None:
        await kill_sentinels(ctx, sentinels)
        record = (await load_primaries(ctx.deployment)).next_record(successor)
        await store_primary(record, ctx.deployment, servers)
        await assign_roles(ctx, record, await ctx.all_clients.only(servers).poll_with_retries())
        await await_links(ctx, successor, servers, on_progress)
        await start_sentinels(ctx, sentinels, record, on_progress)

    await run_uninterrupted(change_roles, ctx.reporter, until=f"{successor} has taken over")
