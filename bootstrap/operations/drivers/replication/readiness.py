"""Waits until a primary, its replicas and its Sentinels are ready, and proves that."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.roles import unlinked_replicas
from valkey_bootstrap.operations.drivers.replication.sentinels import STEADY
from valkey_bootstrap.operations.nodes.write_check import check_writes
from valkey_bootstrap.operations.observe.polling import Tell
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.proof import check_modules, write_everywhere
from valkey_bootstrap.reconcile.rules.replicated_agreement import present_primary
from valkey_bootstrap.reconcile.rules.replicated_views import servers_of
from valkey_bootstrap.reconcile.rules.topology import current_layout
from valkey_bootstrap.reconcile.rules.views import Views, answering_members, answering_nodes
from valkey_bootstrap.reconcile.tuning import restore, sync_window

_CHANNEL = "valkey-bootstrap:ready"


async def await_ready(ctx: ManagedContext, names: Collection[str], tell: Tell) -> Views:
    """Wait until these nodes agree, and writes reach every replica among them. Return the views in which they agree."""
    topology = ctx.cluster.topology
    views = await ctx.wait_until(names, lambda views: topology.summarize(topology.agree(views), len(views)), tell)
    primary = present_primary(views)
    replicas = servers_of(views).keys() - {primary}
    if primary is not None and replicas:
        # This moves the offset, and leaves no key. A user who may not publish still gets the other checks.
        await ctx.all_clients.run(primary, ("PUBLISH", _CHANNEL, ""))
        await await_offset(ctx, primary, replicas, tell)
    return views


async def await_offset(ctx: ManagedContext, primary: str, replicas: Collection[str], tell: Tell) -> None:
    """Wait until replicas have all that their primary has now."""

    def is_silent(views: Views) -> str:
        return "" if primary in servers_of(views) else f"{primary} does not answer"

    goal = servers_of(await ctx.wait_until([primary], is_silent, tell))[primary].offset

    def behind(views: Views) -> str:
        servers = servers_of(views)
        late = [name for name in replicas if name not in servers or servers[name].offset < goal]
        return f"{listing(late, 3)} lacks the last writes of {primary}" if late else ""

    await ctx.wait_until(replicas, behind, tell)


async def await_links(ctx: ManagedContext, primary: str, names: Collection[str], tell: Tell) -> None:
    """Wait until the replicas among these servers are linked to the primary."""
    await ctx.wait_until(set(names) - {primary}, partial(unlinked_replicas, primary), tell)


async def await_joined(ctx: ManagedContext, names: Collection[str], tell: Tell) -> None:
    """Wait until nodes that were just started work with those that answer. Without a primary, there is no work."""
    views = await ctx.all_clients.only(ctx.running).poll_patiently()
    if present_primary(views) is not None:
        await await_ready(ctx, {*names, *answering_members(views)}, tell)


async def prove_group(ctx: ManagedContext) -> Views:
    """Prove that a failover would work now, and that the primary takes writes. Only a new one gets a key."""
    names = ctx.cluster.names
    with ctx.reporter.phase("proof", "Checking every node", "Checked every node", total=len(names)) as phase:
        # A Sentinel that Docker has restarted has the default periods.
        await run_per_node(ctx.cluster.sentinels, lambda name: ctx.all_clients.run(name, STEADY))
        views = await await_ready(ctx, names, partial(phase.progress, 0))
        window = sync_window(ctx.plan)
        if window is not None:
            # A killed command may have left the temporary settings.
            await restore(window, ctx.clients, ctx.reporter)
        await check_writes(ctx, views)
        if ctx.fresh:
            layout = current_layout(answering_nodes(views))
            await write_everywhere(layout, {}, ctx.all_clients, ctx.cluster.access.connect, ctx.reporter)
        await check_modules(ctx.plan, ctx.all_clients)
    return views
