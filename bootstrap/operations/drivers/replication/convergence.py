"""Waits until a primary, its replicas and its Sentinels have converged, and writes reach the replicas."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.roles import unlinked_replicas
from valkey_bootstrap.operations.observe.polling import ProgressCallback
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.rules.replication_health import present_primary
from valkey_bootstrap.reconcile.rules.replication_views import servers_of
from valkey_bootstrap.reconcile.rules.views import Views, responding_nodes

_CHANNEL = "valkey-bootstrap:ready"


async def await_ready(ctx: ManagedContext, names: Collection[str], tell: ProgressCallback) -> Views:
    """Wait until these nodes have converged, and writes reach every replica among them. Return the converged views."""
    topology = ctx.deployment.topology
    views = await ctx.wait_until(names, lambda views: topology.summarize(topology.agree(views), len(views)), tell)
    primary = present_primary(views)
    replicas = servers_of(views).keys() - {primary}
    if primary is not None and replicas:
        # PUBLISH advances the offset without creating a key. If the user may not publish, the other checks still run.
        await ctx.all_clients.run(primary, ("PUBLISH", _CHANNEL, ""))
        await await_offset(ctx, primary, replicas, tell)
    return views


async def await_offset(ctx: ManagedContext, primary: str, replicas: Collection[str], tell: ProgressCallback) -> None:
    """Wait until the replicas have reached the primary's current replication offset."""

    def is_silent(views: Views) -> str:
        return "" if primary in servers_of(views) else f"{primary} does not answer"

    goal = servers_of(await ctx.wait_until([primary], is_silent, tell))[primary].offset

    def behind(views: Views) -> str:
        servers = servers_of(views)
        late = [name for name in replicas if name not in servers or servers[name].offset < goal]
        return f"{listing(late, 3)} lacks the last writes of {primary}" if late else ""

    await ctx.wait_until(replicas, behind, tell)


async def await_links(ctx: ManagedContext, primary: str, names: Collection[str], tell: ProgressCallback) -> None:
    """Wait until the replicas among these servers are linked to the primary."""
    await ctx.wait_until(set(names) - {primary}, partial(unlinked_replicas, primary), tell)


async def await_joined(ctx: ManagedContext, names: Collection[str]) -> None:
    """Wait until newly started nodes have converged with the responding nodes. Do nothing if there is no primary."""
    ctx = await ctx.refreshed()
    with ctx.reporter.phase("join", "Joining", "Joined") as phase:
        views = await ctx.all_clients.only(ctx.running).poll_patiently()
        if present_primary(views) is not None:
            await await_ready(ctx, {*names, *responding_nodes(views)}, partial(phase.progress, 0))
