"""Waits until a primary, its replicas and its Sentinels have converged, and writes reach the replicas."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.roles import describe_unlinked_replicas
from valkey_bootstrap.operations.observe.polling import ProgressCallback
from valkey_bootstrap.reconcile.rules.replication_health import current_primary
from valkey_bootstrap.reconcile.rules.replication_views import server_views
from valkey_bootstrap.reconcile.rules.views import Views, describe_aof_rewrite, responding_nodes
from valkey_bootstrap.text import listing

_CHANNEL = "valkey-bootstrap:ready"


async def await_ready(ctx: ManagedContext, names: Collection[str], on_progress: ProgressCallback) -> Views:
    """Wait until these nodes have converged, and writes reach every replica among them. Return the converged views."""
    checker = ctx.deployment.topology

    def describe_unready(views: Views) -> str:
        return checker.summarize(checker.check_converged(views), len(views)) or describe_aof_rewrite(views)

    views = await ctx.wait_until(names, describe_unready, on_progress)
    primary = current_primary(views)
    replicas = server_views(views).keys() - {primary}
    if primary is not None and replicas:
        # PUBLISH advances the offset without creating a key. If the user may not publish, the other checks still run.
        await ctx.all_clients.run(primary, ("PUBLISH", _CHANNEL, ""))
        await await_offset(ctx, primary, replicas, on_progress)
    return views


async def await_offset(
    ctx: ManagedContext, primary: str, replicas: Collection[str], on_progress: ProgressCallback
) -> None:
    """Wait until the replicas have reached the primary's current replication offset."""

    def describe_unresponsive(views: Views) -> str:
        return "" if primary in server_views(views) else f"{primary} does not respond"

    target_offset = server_views(await ctx.wait_until([primary], describe_unresponsive, on_progress))[primary].offset

    def describe_lag(views: Views) -> str:
        servers = server_views(views)
        lagging = [name for name in replicas if name not in servers or servers[name].offset < target_offset]
        return f"{listing(lagging, 3)} has not caught up with {primary}" if lagging else ""

    await ctx.wait_until(replicas, describe_lag, on_progress)


async def await_links(ctx: ManagedContext, primary: str, names: Collection[str], on_progress: ProgressCallback) -> None:
    """Wait until the replicas among these servers are linked to the primary."""
    await ctx.wait_until(set(names) - {primary}, partial(describe_unlinked_replicas, primary), on_progress)


async def await_joined(ctx: ManagedContext, names: Collection[str]) -> None:
    """Wait until newly started nodes have converged with the responding nodes. Do nothing if there is no primary."""
    ctx = await ctx.refreshed()
    with ctx.reporter.phase("join", "Joining", "Joined") as phase:
        views = await ctx.all_clients.only(ctx.running).poll_with_retries()
        if current_primary(views) is not None:
            await await_ready(ctx, {*names, *responding_nodes(views)}, partial(phase.progress, 0))
