"""Starts stopped servers for a check that only a server can do, and stops them again."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.dispatch import driver_for, start_if_stopped, stop_if_running
from valkey_bootstrap.operations.nodes.wait_progress import run_uninterrupted
from valkey_bootstrap.operations.observe.polling import poll_until
from valkey_bootstrap.planning.server_config import relies_on_snapshots
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers
from valkey_bootstrap.text import listing

_SYNC_SECONDS = 4.0


async def choose_trial_server(ctx: ManagedContext) -> str:
    """Return the server to start when any one will do, preferring a replica."""
    plan = await ctx.load_plan()
    names = [node.name for node in (*plan.replicas, *plan.primaries)]
    if not (plan.replicas and relies_on_snapshots(plan.spec.settings)):
        return names[0]
    # A planned replica may be a primary by now. It would save its snapshot with a new replication id.
    primaries = await driver_for(ctx.deployment).stored_primaries(ctx)
    return min(names, key=lambda name: name in primaries)


@asynccontextmanager
async def temporarily_started(
    ctx: ManagedContext, names: Sequence[str], *, in_sync: bool = False
) -> AsyncIterator[None]:
    """Run stopped servers for the duration of the block, using the context's plan. `names` may be empty.

    With `in_sync`, replicas get a moment to catch up, so that they do not report keys that have since been deleted.
    Servers that rely on RDB snapshots always do: their snapshots can only be compared if they share a replication id.
    """
    if not names:
        yield
        return
    try:
        try:
            await start_if_stopped(ctx.for_step(quiet=True), names)
        except Conflict as error:
            stopped = [name for name in ctx.deployment.addresses if name not in ctx.running]
            if error.code != "data-loss" or len(stopped) == len(names):
                raise
            # Another server has newer data, and has to start first.
            names = stopped
            await start_if_stopped(ctx.for_step(quiet=True), names)
        running = ctx.clients.only({*names, *ctx.running})
        if len(running.names) > 1 and (in_sync or relies_on_snapshots(ctx.plan.spec.settings)):
            async with driver_for(ctx.deployment).shorten_gossip_and_sync_delays(ctx, running):
                await poll_until(running, _describe_unlinked_replicas, _SYNC_SECONDS)
        yield
    finally:
        verb = "has" if len(names) == 1 else "have"
        until = f"{listing(names, 3)} {verb} stopped again"
        await run_uninterrupted(partial(stop_if_running, ctx, names), ctx.reporter, until=until)


def _describe_unlinked_replicas(views: Views) -> str:
    unlinked = [name for name, view in responding_servers(views).items() if view.link == "down"]
    return f"{listing(unlinked, 3)} not in sync" if unlinked else ""
