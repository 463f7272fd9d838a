"""Starts and stops the servers of a deployment, and changes their roles, in the way that its topology needs."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.base import ModeDriver
from valkey_bootstrap.operations.drivers.cluster.driver import ClusterDriver
from valkey_bootstrap.operations.observe.polling import Tell, tell_nothing
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.agreement import DoubtKind
from valkey_bootstrap.reconcile.rules.views import Views


def driver_for(deployment: Deployment) -> ModeDriver:
    if deployment.discovery.has_slots:
        return ClusterDriver()
    from valkey_bootstrap.operations.drivers.replication.driver import ReplicationDriver

    return ReplicationDriver()


async def start_if_stopped(
    ctx: ManagedContext, names: Collection[str] | None = None, *, disposable: bool = False
) -> int:
    """Start those of these nodes, or of all, that do not run now. See `ModeDriver.start`."""
    assert not ctx.dry_run, "a dry run starts no server"
    return await driver_for(ctx.cluster).start(await ctx.refreshed(), only=names, disposable=disposable)


async def stop_if_running(ctx: ManagedContext, names: Sequence[str]) -> None:
    """Stop those of these nodes that run now."""
    from valkey_bootstrap.operations.nodes.stopping import prepare_stop

    present = await ctx.cluster.refreshed()
    running = [name for name in names if name in present.record.running]
    await prepare_stop(ctx, running)
    await driver_for(present).stop(present, running, ctx.reporter)


async def converge(
    ctx: ManagedContext, layout: Layout | None = None, tell: Tell = tell_nothing, may_remain: Collection[DoubtKind] = ()
) -> Views:
    """Do `ModeDriver.reach`, with the whole timeout."""
    return await driver_for(ctx.cluster).reach(ctx.for_step(), layout, tell, may_remain)
