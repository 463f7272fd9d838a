"""Forms a cluster of running servers: checks them, and runs `bootstrap.py` with settings that speed up gossip."""

from __future__ import annotations

import math
from collections.abc import Mapping

from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import D, OperationContext
from valkey_bootstrap.operations.drivers.base import FormResult
from valkey_bootstrap.operations.drivers.cluster.admission import require_admissible_servers
from valkey_bootstrap.operations.drivers.cluster.bootstrap import bootstrap_cluster
from valkey_bootstrap.operations.drivers.cluster.convergence import readiness_deadline
from valkey_bootstrap.operations.drivers.cluster.startup_delay import show_cluster_state
from valkey_bootstrap.operations.nodes.write_check import check_writes
from valkey_bootstrap.operations.observe.polling import poll_until, still_loading
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.slots import expand, slots_text
from valkey_bootstrap.reconcile.config_overrides import (
    ConfigOverride,
    OverrideFactory,
    apply_override,
    extended_timeout,
    external_override,
    formation_settings,
    live_change_settings,
    managed_override,
    restore_settings,
)
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.loop import ReconcileLoop
from valkey_bootstrap.reconcile.ping_tuner import PingTuner
from valkey_bootstrap.reconcile.probe import find_key_holders
from valkey_bootstrap.reconcile.progress import formation_phases
from valkey_bootstrap.reconcile.rules.convergence import HealthIssueKind, check_converged
from valkey_bootstrap.reconcile.rules.next_steps import Goal
from valkey_bootstrap.reconcile.rules.topology import unowned_slots
from valkey_bootstrap.reconcile.rules.views import Views, is_only_loading, responding_servers

_DEFERRED_ISSUES: tuple[HealthIssueKind, ...] = ("forbidden", "hidden", "open")
"""Issues resolved after the bootstrap: a hidden `cluster_state`, replicas missing from `CLUSTER SLOTS`, open slots."""


async def form_cluster(ctx: OperationContext[D], command: str = "", *, by_shards: bool = False) -> FormResult:
    """Form a new cluster, or complete an existing one. A complete cluster is left unchanged.

    Some settings are overridden temporarily. For external servers, `command` is the command line that restores them if
    this process is killed. For `by_shards`, see the admission rules.
    """
    async with readiness_deadline(ctx) as stalls:
        before = await _poll_when_loaded(ctx.clients, ctx.reporter)
        await require_admissible_servers(ctx, before, by_shards=by_shards)
        override = await _config_override(
            ctx, command, live_change_settings if _is_serving(before) else formation_settings
        )
        if not ctx.is_first_start and _is_complete(ctx.plan, before):
            # An interrupted command may have left the config override on external servers.
            await restore_settings(override, ctx.clients, ctx.reporter)
            return FormResult(before, changed=False, is_first_formation=False, allows_test_key=False)
        goal = Goal(ctx.plan.nodes, holders=await _find_slot_holders(ctx, before))
        async with apply_override(override, ctx.clients, ctx.reporter) as applied:
            tuner = PingTuner(applied, ctx.clients, ctx.reporter)
            with formation_phases(ctx.plan, ctx.reporter) as on_round:
                loop = ReconcileLoop(
                    ctx.clients, ctx.reporter, on_round, ctx.plan.announced, tuner, _DEFERRED_ISSUES, stalls=stalls
                )
                await bootstrap_cluster(loop, goal, before)
                views = await _open_to_clients(ctx, loop, goal)
    if any(view.open_slots for view in responding_servers(views).values()):
        views = await _finish_migrations(ctx, views, command)
    servers = responding_servers(before).values()
    return FormResult(
        views,
        changed=True,
        is_first_formation=ctx.is_first_start or all(server.blank for server in servers),
        allows_test_key=not any(server.keys for server in servers),
    )


async def _find_slot_holders(ctx: OperationContext[D], views: Views) -> Mapping[int, str]:
    """Return the primaries that hold keys of unassigned slots. Warn about unassigned slots whose keys are gone."""
    nodes = responding_servers(views)
    holders = await find_key_holders(ctx.clients, views)
    if any(view.keys for view in nodes.values()):
        lost = expand(unowned_slots(nodes)) - holders.keys()
        if lost:
            ctx.reporter.warn(f"no server has keys for {slots_text(lost)}, which had no owner: they are now empty")
    return holders


async def _open_to_clients(ctx: OperationContext[D], loop: ReconcileLoop, goal: Goal) -> Views:
    """Show `cluster_state` to clients, and wait until `CLUSTER SLOTS` lists every replica."""
    if loop.check_converged(goal).has_only("open"):
        return loop.last_views
    await show_cluster_state(ctx, loop.last_views)
    loop.tolerated_issues = ["open"]
    return await loop.run(goal)


async def _config_override(ctx: OperationContext[D], command: str, factory: OverrideFactory) -> ConfigOverride:
    if ctx.deployment.runtime:
        return managed_override(ctx.plan, factory)
    return await external_override(ctx.clients, ctx.reporter, command, factory, tls=ctx.deployment.credentials.tls)


async def _finish_migrations(ctx: OperationContext[D], views: Views, command: str) -> Views:
    """Finish interrupted slot migrations, and return the views of the last poll."""
    from valkey_bootstrap.reconcile.migration.move_slots import finish_pending_moves

    clients = ctx.clients
    reporter = ctx.reporter
    cluster = Deployment(ctx.plan.name, None, ctx.deployment.access, ctx.plan.nodes)
    await check_writes(ctx, views)  # a migration writes keys
    with reporter.phase("settle", "Finishing interrupted migrations", "Finished interrupted migrations") as phase:
        override = await _config_override(ctx, command, live_change_settings)
        async with apply_override(override, clients, reporter) as applied, extended_timeout(applied, clients, views):
            while check_converged(views).issues_of("open"):
                if not await finish_pending_moves(cluster, clients, views, phase, timeout=ctx.timeout):
                    break
                views = await clients.poll()
    ctx.deadline.restart()  # migrations have their own timeout
    return views


async def _poll_when_loaded(clients: Clients, reporter: Reporter) -> Views:
    """Poll all nodes, waiting for any that are still loading their data."""
    views = await clients.poll_with_retries()
    if is_only_loading(views):
        with reporter.phase("load", "Waiting for data to load", "All data is loaded"):
            views = await wait_until_loaded(clients, views)
    return views


async def wait_until_loaded(clients: Clients, views: Views, seconds: float = math.inf) -> Views:
    """Poll while nodes are loading their data, unless others fail to respond. `views` are from the last poll."""
    result = await poll_until(
        clients, lambda polled: still_loading(polled) if is_only_loading(polled) else "", seconds, first=views
    )
    return result.views


def _is_serving(views: Views) -> bool:
    """Return whether clients may be using the cluster: a primary that holds keys accepts commands for them."""
    return any(
        view.keys and view.state == "ok" and view.role == "primary" for view in responding_servers(views).values()
    )


def _is_complete(plan: Plan, views: Views) -> bool:
    """Return whether the cluster is healthy, and each of its nodes has slots or a primary."""
    health = check_converged(views, plan.announced)
    return health.healthy and health.layout is not None and all(shard.slots for shard in health.layout.shards)
