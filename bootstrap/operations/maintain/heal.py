"""Clears all injected faults, and restores the cluster to its state before the first one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial

from valkey_bootstrap.events import Observer, Reporter
from valkey_bootstrap.operations.context import begin_operation
from valkey_bootstrap.operations.drivers.dispatch import answer_syncs_at_once, converge, driver_for, start_if_stopped
from valkey_bootstrap.operations.drivers.undo_faults import undo_blocking_faults
from valkey_bootstrap.operations.lifecycle.start import start
from valkey_bootstrap.operations.observe.status import Status, make_status
from valkey_bootstrap.operations.state.cluster_state import read_state
from valkey_bootstrap.operations.state.policy_table import Intent
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment, require_managed
from valkey_bootstrap.reconcile.probe import probe_writes
from valkey_bootstrap.reconcile.rules.topology import current_layout
from valkey_bootstrap.reconcile.rules.views import responding_servers
from valkey_bootstrap.runtimes.stored_state import BeforeFaults


async def heal(deployment: Deployment, observer: Observer | None, *, timeout: float) -> Status:
    """Clear all faults, start stopped servers, and fail back to the primaries from before the first fault."""
    managed_cluster = require_managed(deployment, "heal them")
    reporter = Reporter(managed_cluster.name, observer)
    await _return_held_slots(managed_cluster, observer, timeout)
    async with begin_operation(managed_cluster, Intent("heal"), reporter, timeout=timeout) as ctx:
        cluster = ctx.deployment
        await ctx.load_plan()
        with reporter.phase("heal", "Healing", "Healed") as phase:
            on_progress = partial(phase.progress, 0)
            async with answer_syncs_at_once(ctx):
                await undo_blocking_faults(ctx)
                await start_if_stopped(ctx.for_step(quiet=True))
                # Returning nodes have stale data, so they must first learn the current primaries.
                views = await converge(ctx, on_progress=on_progress)
            current = current_layout(responding_servers(views))
            earlier = layout_before_faults(ctx.stored.before_faults.shards, current)
            if earlier != current:
                views = await driver_for(cluster).fail_back(ctx.for_step(), earlier, on_progress)
        if ctx.stored.before_faults != BeforeFaults():
            await ctx.store_state(replace(ctx.stored, before_faults=BeforeFaults()))
        refusals = await probe_writes(ctx.all_clients, views, cluster.monitor_user)
        return make_status(cluster, await ctx.final_state(), views, refusals)


async def _return_held_slots(cluster: ManagedDeployment, observer: Observer | None, timeout: float) -> None:
    """Finish migrating the held slots, because both nodes may have keys in them. Then move the slots back.

    Each move is a separate topology change. If one is killed, the cluster's status reports that, along with the command
    that finishes it.
    """
    state = await read_state(await cluster.refreshed())
    owners = state.stored.before_faults.owners
    if not owners:
        return
    from valkey_bootstrap.operations.reshape.change import reshape
    from valkey_bootstrap.operations.reshape.requests import Reshard

    started = await start(cluster, observer, timeout=timeout)
    layout = current_layout(responding_servers(started.views))
    for slot, owner in owners.items():
        shard = layout.shard_of(owner)
        if shard is not None:
            move_back = Reshard(to=(shard.primary,), slots=((slot, slot),))
            await reshape(cluster, move_back, Reporter(cluster.name, observer), timeout=timeout)


def layout_before_faults(shards: Mapping[str, Sequence[str]], current: Layout) -> Layout:
    """Return the current slots with the earlier roles. If membership has changed since, keep the current roles."""
    earlier_nodes = {*shards, *(name for replicas in shards.values() for name in replicas)}
    shard_of = {primary: current.shard_of(primary) for primary in shards}
    one_in_each_shard = len(shards) == len(current.shards) and set(shard_of.values()) == set(current.shards)
    if earlier_nodes != set(current.nodes) or not one_in_each_shard:
        return current
    return make_layout(
        Shard(primary, shard.slots, tuple(shards[primary])) for primary, shard in shard_of.items() if shard
    )
