"""Starts and stops the servers of a deployment, and changes their roles, in the way that its topology needs."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.observe.polling import Tell, tell_nothing
from valkey_bootstrap.operations.steering.base import Steering
from valkey_bootstrap.operations.steering.cluster import ClusterSteering
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.agreement import DoubtKind
from valkey_bootstrap.reconcile.rules.views import Views


def steering_of(deployment: Deployment) -> Steering:
    if deployment.discovery.has_slots:
        return ClusterSteering()
    from valkey_bootstrap.operations.steering.replicated import ReplicatedSteering

    return ReplicatedSteering()


async def start_if_stopped(
    ctx: ManagedContext, names: Collection[str] | None = None, *, disposable: bool = False
) -> int:
    """Start those of these nodes, or of all, that do not run now. See `Steering.start`."""
    assert not ctx.dry_run, "a dry run starts no server"
    return await steering_of(ctx.cluster).start(await ctx.refreshed(), only=names, disposable=disposable)


async def stop_if_running(ctx: ManagedContext, names: Sequence[str]) -> None:
    """Stop those of these nodes that run now."""
    from valkey_bootstrap.operations.servers.stopping import prepare_stop

    present = await ctx.cluster.refreshed()
    running = [name for name in names if name in present.record.running]
    await prepare_stop(ctx, running)
    await steering_of(present).stop(present, running, ctx.reporter)


async def converge(
    ctx: ManagedContext, layout: Layout | None = None, tell: Tell = tell_nothing, may_remain: Collection[DoubtKind] = ()
) -> Views:
    """Do `Steering.reach`, with the whole timeout."""
    return await steering_of(ctx.cluster).reach(ctx.for_step(), layout, tell, may_remain)
