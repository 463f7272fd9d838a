"""Forms a cluster of running servers: checks them, and runs `bootstrap.py` with settings that speed up gossip."""

from __future__ import annotations

import math
from collections.abc import Mapping

from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import D, OperationContext
from valkey_bootstrap.operations.drivers.base import FormResult
from valkey_bootstrap.operations.drivers.cluster.admission import refuse_unfit_servers
from valkey_bootstrap.operations.drivers.cluster.bootstrap import bootstrap_cluster
from valkey_bootstrap.operations.drivers.cluster.convergence import readiness_deadline
from valkey_bootstrap.operations.drivers.cluster.startup_delay import show_cluster_state
from valkey_bootstrap.operations.nodes.write_check import check_writes
from valkey_bootstrap.operations.observe.polling import poll_until, still_loading
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.slots import expand, slots_text
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.loop import ReconcileLoop
from valkey_bootstrap.reconcile.probe import read_holders
from valkey_bootstrap.reconcile.progress import formation_phases
from valkey_bootstrap.reconcile.rules.convergence import HealthIssueKind, check_converged
from valkey_bootstrap.reconcile.rules.next_steps import Goal
from valkey_bootstrap.reconcile.rules.topology import unowned_slots
from valkey_bootstrap.reconcile.rules.views import Views, only_loading, responding_servers
from valkey_bootstrap.reconcile.tuning import (
    ConfigOverride,
    OverrideFactory,
    fast_window,
    foreign_window,
    in_use,
    own_window,
    patient_window,
    restore,
    while_forming,
)

_SOLVED_LATER: tuple[HealthIssueKind, ...] = ("forbidden", "hidden", "open")
"""Issues resolved after the bootstrap: a hidden `cluster_state`, replicas missing from `CLUSTER SLOTS`, open slots."""


async def form_cluster(ctx: OperationContext[D], command: str = "", *, by_shards: bool = False) -> FormResult:
    """Form a new cluster, or complete an existing one. A complete cluster is left unchanged.

    Some settings are overridden temporarily. For external servers, `command` is the command line that restores them if
    this process is killed. For `by_shards`, see the admission rules.
    """
    async with readiness_deadline(ctx) as stalls:
        before = await _poll_when_loaded(ctx.clients, ctx.reporter)
        await refuse_unfit_servers(ctx, before, by_shards=by_shards)
        window = await _window(ctx, command, in_use if _serves(before) else while_forming)
        if not ctx.fresh and _is_complete(ctx.plan, before):
            # An interrupted command may have left the config override in place.
            await restore(window, ctx.clients, ctx.reporter)
            return FormResult(before, changed=False, new=False, allows_test_key=False)
        goal = Goal(ctx.plan.nodes, holders=await _find_slot_holders(ctx, before))
        async with fast_window(window, ctx.clients, ctx.reporter) as tempo:
            with formation_phases(ctx.plan, ctx.reporter) as tell:
                loop = ReconcileLoop(
                    ctx.clients, ctx.reporter, tell, ctx.plan.announced, tempo, _SOLVED_LATER, stalls=stalls
                )
                await bootstrap_cluster(loop, goal, before)
                views = await _open_to_clients(ctx, loop, goal)
    if any(view.myself.open_slots for view in responding_servers(views).values()):
        views = await _finish_moves(ctx, views, command)
    servers = responding_servers(before).values()
    return FormResult(
        views,
        changed=True,
        new=ctx.fresh or all(server.blank for server in servers),
        allows_test_key=not any(server.keys for server in servers),
    )


async def _find_slot_holders(ctx: OperationContext[D], views: Views) -> Mapping[int, str]:
    """Return the primaries that hold keys of unassigned slots. Warn about unassigned slots whose keys are gone."""
    nodes = responding_servers(views)
    holders = await read_holders(ctx.clients, views)
    if any(view.keys for view in nodes.values()):
        lost = expand(unowned_slots(nodes)) - holders.keys()
        if lost:
            ctx.reporter.warn(f"no server has keys of {slots_text(lost)}, which had no owner: they are empty now")
    return holders


async def _open_to_clients(ctx: OperationContext[D], loop: ReconcileLoop, goal: Goal) -> Views:
    """Show `cluster_state` to clients, and wait until `CLUSTER SLOTS` lists every replica."""
    if loop.agreement(goal).only("open"):
        return loop.last
    await show_cluster_state(ctx, loop.last)
    loop.may_remain = ["open"]
    return await loop.run(goal)


async def _window(ctx: OperationContext[D], command: str, opening: OverrideFactory) -> ConfigOverride:
    if ctx.deployment.runtime:
        return own_window(ctx.plan, opening)
    return await foreign_window(ctx.clients, ctx.reporter, command, opening)


async def _finish_moves(ctx: OperationContext[D], views: Views, command: str) -> Views:
    """Finish interrupted slot migrations, and return the views of the last poll."""
    from valkey_bootstrap.reconcile.move_slots import settle

    clients = ctx.clients
    reporter = ctx.reporter
    cluster = Deployment(ctx.plan.name, None, ctx.deployment.access, ctx.plan.nodes)
    await check_writes(ctx, views)  # a migration writes keys
    with reporter.phase("settle", "Finishing interrupted moves", "Finished interrupted moves") as phase:
        window = await _window(ctx, command, in_use)
        async with patient_window(window, clients, reporter, views):
            while check_converged(views).of("open"):
                if not await settle(cluster, clients, views, phase, timeout=ctx.timeout):
                    break
                views = await clients.poll()
    ctx.deadline.begin_again()  # migrations have their own timeout
    return views


async def _poll_when_loaded(clients: Clients, reporter: Reporter) -> Views:
    """Poll all nodes, waiting for any that are still loading their data."""
    views = await clients.poll_patiently()
    if only_loading(views):
        with reporter.phase("load", "Waiting until all data is loaded", "All data is loaded"):
            views = await until_loaded(clients, views)
    return views


async def until_loaded(clients: Clients, views: Views, seconds: float = math.inf) -> Views:
    """Poll while nodes are loading their data, unless others fail to respond. `views` are from the last poll."""
    last = await poll_until(clients, lambda now: still_loading(now) if only_loading(now) else "", seconds, first=views)
    return last.views


def _serves(views: Views) -> bool:
    """Return whether clients may be using the cluster: a primary that holds keys accepts commands for them."""
    return any(
        view.keys and view.state == "ok" and view.myself.role == "primary"
        for view in responding_servers(views).values()
    )


def _is_complete(plan: Plan, views: Views) -> bool:
    """Return whether the cluster is healthy, and each of its nodes has slots or a primary."""
    found = check_converged(views, plan.announced)
    return found.healthy and found.layout is not None and all(shard.slots for shard in found.layout.shards)
