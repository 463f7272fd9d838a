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
from valkey_bootstrap.operations.drivers.replication.node_config import existing_servers
from valkey_bootstrap.operations.drivers.replication.primary_file import recall, remember
from valkey_bootstrap.operations.drivers.replication.roles import FOLLOW_NO_SERVER, demote, give_roles
from valkey_bootstrap.operations.drivers.replication.sentinels import kill_sentinels, start_sentinels
from valkey_bootstrap.operations.lookup.find import find_node
from valkey_bootstrap.operations.nodes.wait_progress import finish_anyway
from valkey_bootstrap.operations.observe.polling import ProgressCallback
from valkey_bootstrap.operations.observe.status import Status, make_status, not_healthy, with_stopped
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.nodes import Unreachable
from valkey_bootstrap.reconcile.rules.replication_health import present_primary
from valkey_bootstrap.reconcile.rules.replication_views import sentinels_of, servers_of
from valkey_bootstrap.reconcile.rules.topology import best_copy
from valkey_bootstrap.reconcile.rules.views import STOPPED, PollFailure, Views, responding_nodes

PAUSE_SECONDS = 10.0
"""The maximum time for which a primary pauses writes during a switchover, even if this process is killed."""


async def fail_over(ctx: ManagedContext, ref: str | int) -> Status:
    """Promote a replica, or the best replica of a primary."""
    node = await find_node(ctx.deployment, ref)
    await ctx.load_plan()
    asked = ctx.running - ctx.state.lost_nodes
    views = await ctx.all_clients.only(asked).poll_patiently()
    primary = present_primary(views)
    successor = _choose_successor(ctx, node, views, primary)
    working = responding_nodes(views)
    with ctx.reporter.phase("failover", f"Promoting {successor}", f"Promoted {successor}") as phase:
        tell = partial(phase.progress, 0)
        if primary is None:
            loss = "writes that it had not received are lost"
            bring_back = f"to bring the other servers back, run {ctx.deployment.command('start')}"
            ctx.reporter.warn(f"no primary answers: {successor} takes over, and {loss}; {bring_back}")
            await take_over(ctx, successor, working, tell)
        else:
            await hand_over(ctx, successor, await await_ready(ctx, working, tell), tell)
        views = await await_ready(ctx, working, tell)
    views = {name: views.get(name, PollFailure("does not answer", "no-answer")) for name in ctx.deployment.names}
    return make_status(ctx.deployment, ctx.state, await with_stopped(ctx.deployment, views))


def _choose_successor(ctx: ManagedContext, node: Node, views: Views, primary: str | None) -> str:
    cluster = ctx.deployment
    servers = servers_of(views)
    if node.sentinel:
        hint = f"name a server: {listing(list(cluster.addresses))}"
        raise UsageError(f"{node.name} is a Sentinel, which cannot become the primary", code="no-replica", hint=hint)
    if len(cluster.addresses) == 1:
        message = f"{node.name} is a primary without a replica, so no node can take over"
        raise UsageError(message, code="no-replica", hint="create it with --replicas 1")
    replicas = [name for name, view in servers.items() if view.follows is not None]
    agreement = cluster.topology.agree(views)
    # Without a primary, a replica that was never in sync may still be the last one with keys.
    is_primary = node.name == primary or (primary is None and node.name not in servers)
    is_disputed = primary is not None and bool(agreement.of("belief"))
    if is_disputed or not replicas or not (is_primary or node.name in replicas):
        stopped = {name: STOPPED for name in cluster.names if name not in views}
        raise not_healthy(cluster, cluster.topology.agree({**stopped, **views}), len(cluster.names))
    return best_copy(replicas, servers) if is_primary else node.name


async def converge(ctx: ManagedContext, layout: Layout | None, tell: ProgressCallback) -> Views:
    """Wait for convergence, and switch over if the layout names a different primary. None keeps the current one."""
    ctx = await ctx.refreshed()
    views = await await_ready(ctx, ctx.deployment.names, tell)
    if layout is None or layout.shards[0].primary == present_primary(views):
        return views
    await hand_over(ctx, layout.shards[0].primary, views, tell)
    return await await_ready(ctx, ctx.deployment.names, tell)


async def hand_over(ctx: ManagedContext, successor: str, views: Views, tell: ProgressCallback) -> None:
    """Swap the roles of a replica and the primary. `views` must come from nodes that are ready."""
    primary = present_primary(views)
    assert primary is not None, "the nodes are ready"
    await ctx.load_secrets()
    servers = list(servers_of(views))
    sentinels = list(sentinels_of(views))

    async def change_roles() -> None:
        # The Sentinels would mistake the pause for a failure.
        await kill_sentinels(ctx, sentinels)
        memory = await recall(ctx.deployment)
        lead = memory.next_lead(primary)
        try:
            async with _paused(ctx, primary):
                await _await_last_write(ctx, primary, servers, tell)
                lead = memory.next_lead(successor)
                await remember(lead, ctx.deployment, existing_servers(ctx))
                # Demote first: if this command is killed, there is no primary rather than two.
                await demote(ctx, primary, FOLLOW_NO_SERVER)
                await give_roles(ctx, lead, await ctx.all_clients.only(servers).poll_patiently())
            await await_links(ctx, successor, servers, tell)
        finally:
            ctx.deadline.begin_again()
            await start_sentinels(ctx, sentinels, lead, tell)

    await finish_anyway(change_roles, ctx.reporter, until=f"{successor} has taken over")


@asynccontextmanager
async def _paused(ctx: ManagedContext, primary: str) -> AsyncIterator[None]:
    await ctx.all_clients.run_checked({primary: [("CLIENT", "PAUSE", f"{PAUSE_SECONDS * 1000:.0f}", "WRITE")]})
    try:
        yield
    finally:
        # If this fails, the pause expires on its own.
        with suppress(Unreachable):
            await ctx.all_clients.run(primary, ("CLIENT", "UNPAUSE"))


async def _await_last_write(
    ctx: ManagedContext, primary: str, servers: Collection[str], tell: ProgressCallback
) -> None:
    """Wait until the replicas have every write of the paused primary. Time out well before the pause expires."""
    seconds = PAUSE_SECONDS / 2
    with anyio.move_on_after(seconds):
        await await_offset(ctx, primary, set(servers) - {primary}, tell)
        return
    raise NotConverged(
        f"the replicas did not get the last writes of {primary} within {seconds:g} s, so it stays the primary",
        hint="run the same command again",
    )


async def take_over(ctx: ManagedContext, successor: str, working: Collection[str], tell: ProgressCallback) -> None:
    """Promote a replica whose primary is lost. Only the `responding` nodes are reconfigured."""
    await ctx.load_secrets()
    servers = [name for name in ctx.deployment.addresses if name in working]
    sentinels = [name for name in ctx.deployment.sentinels if name in working]

    async def change_roles() -> None:
        await kill_sentinels(ctx, sentinels)
        lead = (await recall(ctx.deployment)).next_lead(successor)
        await remember(lead, ctx.deployment, servers)
        await give_roles(ctx, lead, await ctx.all_clients.only(servers).poll_patiently())
        await await_links(ctx, successor, servers, tell)
        await start_sentinels(ctx, sentinels, lead, tell)

    await finish_anyway(change_roles, ctx.reporter, until=f"{successor} has taken over")
