"""Selects the driver for a mode, and runs the common safeguards before nodes start or stop."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractAsyncContextManager

from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.base import ModeDriver
from valkey_bootstrap.operations.nodes.safeguards import before_start, before_stop
from valkey_bootstrap.operations.nodes.startup_users import startup_users
from valkey_bootstrap.operations.observe.polling import ProgressCallback, ignore_progress
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.convergence import HealthIssueKind
from valkey_bootstrap.reconcile.rules.views import Views


def driver_for(deployment: Deployment) -> ModeDriver:
    """Return the driver for the deployment's mode. Only that one is imported."""
    if deployment.discovery.cluster_mode:
        from valkey_bootstrap.operations.drivers.cluster.driver import ClusterDriver

        return ClusterDriver()
    from valkey_bootstrap.operations.drivers.replication.driver import ReplicationDriver

    return ReplicationDriver()


async def start_nodes(ctx: ManagedContext, names: Collection[str] | None = None, *, disposable: bool = False) -> int:
    """Call `ModeDriver.start` for the named nodes, by default all. The context's record must be up to date."""
    assert not ctx.dry_run, "a dry run starts no server"
    if names is None:
        names = [node.name for node in ctx.plan.nodes]
    if not disposable:
        await driver_for(ctx.deployment).kill_stale_replicas(ctx, names)
    await before_start(ctx, names, disposable=disposable)
    async with startup_users(ctx, names):
        return await driver_for(ctx.deployment).start(ctx, names, disposable=disposable)


async def start_if_stopped(
    ctx: ManagedContext, names: Collection[str] | None = None, *, disposable: bool = False
) -> int:
    """Reload the record, and call `start_nodes`."""
    return await start_nodes(await ctx.refreshed(), names, disposable=disposable)


def answer_syncs_at_once(ctx: ManagedContext, starting: Collection[str] = ()) -> AbstractAsyncContextManager[object]:
    """Make the working nodes answer the servers that start in a block at once.

    With its normal settings, a primary delays a requested sync by a second or more. The request arrives milliseconds
    after the start, so the override has to precede it.
    """
    working = ctx.running.difference(ctx.state.lost_nodes, starting)
    return driver_for(ctx.deployment).shorten_gossip_and_sync_delays(ctx, ctx.clients.only(working))


async def stop_nodes(ctx: ManagedContext, names: Sequence[str]) -> None:
    """Call `ModeDriver.stop` for the named nodes that are running. The context's record must be up to date."""
    await driver_for(ctx.deployment).kill_stale_replicas(ctx, ctx.running.intersection(names))
    running = [name for name in names if name in ctx.running]
    await before_stop(ctx, running)
    await ctx.all_clients.only(running).disconnect()
    await driver_for(ctx.deployment).stop(ctx, running)


async def stop_if_running(ctx: ManagedContext, names: Sequence[str]) -> None:
    """Reload the record, and call `stop_nodes`."""
    await stop_nodes(await ctx.refreshed(), names)


async def converge(
    ctx: ManagedContext,
    layout: Layout | None = None,
    on_progress: ProgressCallback = ignore_progress,
    tolerated: Collection[HealthIssueKind] = (),
) -> Views:
    """Call `ModeDriver.converge` with the full timeout."""
    return await driver_for(ctx.deployment).converge(ctx.for_step(), layout, on_progress, tolerated)
