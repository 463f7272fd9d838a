"""Waits for a cluster to converge, and diagnoses the cause if it does not."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import TYPE_CHECKING

import anyio

from valkey_bootstrap.concurrency import background_task
from valkey_bootstrap.operations.context import D, ManagedContext, OperationContext
from valkey_bootstrap.operations.observe.polling import ProgressCallback
from valkey_bootstrap.operations.observe.status import goal_timeout_error
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.reconcile.config_overrides import apply_override, live_change_settings, managed_override
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.loop import ReconcileLoop
from valkey_bootstrap.reconcile.rules.commands import Step
from valkey_bootstrap.reconcile.rules.convergence import HealthIssueKind, HealthReport, summarize
from valkey_bootstrap.reconcile.rules.next_steps import Goal, NextSteps
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers
from valkey_bootstrap.reconcile.stalls import StallDetector
from valkey_bootstrap.runtimes.port_probes import LocalOrigin
from valkey_bootstrap.text import listing

if TYPE_CHECKING:
    from valkey_bootstrap.operations.observe.timeout_causes import TimeoutDiagnoser


@asynccontextmanager
async def readiness_deadline(ctx: OperationContext[D]) -> AsyncIterator[StallDetector]:
    """Abort the block with a diagnosis of what is missing and why: at the deadline, or on a permanent failure."""
    stalls = StallDetector()

    async def fail_fast() -> None:
        await stalls.wait_for_stall()
        raise await _make_diagnoser(ctx).detect_permanent_failure(stalls)

    with anyio.move_on_after(ctx.deadline.remaining) as scope:
        async with background_task(fail_fast):
            yield stalls
    if scope.cancelled_caught:
        raise await _make_diagnoser(ctx).explain_timeout(ctx.timeout, ctx.reporter)


def _make_diagnoser(ctx: OperationContext[D]) -> TimeoutDiagnoser:
    # Imported here, because most formations do not need the doctor.
    from valkey_bootstrap.operations.observe.timeout_causes import TimeoutDiagnoser

    cluster = ctx.deployment
    if isinstance(cluster, ManagedDeployment):
        return TimeoutDiagnoser(
            ctx.plan, ctx.clients, cluster.credentials, cluster.runtime.vantages(cluster.record), managed=True
        )
    return TimeoutDiagnoser(ctx.plan, ctx.clients, cluster.credentials, [LocalOrigin()], managed=False)


def apply_live_change_settings(ctx: ManagedContext, clients: Clients) -> AbstractAsyncContextManager[object]:
    """Make these servers ping more often and start syncs at once, during a block. Clients may be using them."""
    return apply_override(managed_override(ctx.plan, live_change_settings), clients, ctx.reporter)


async def converge_cluster(
    ctx: ManagedContext, layout: Layout | None, on_progress: ProgressCallback, tolerated: Collection[HealthIssueKind]
) -> Views:
    """Apply the roles of a layout, and wait for convergence. A `layout` of None keeps the current roles."""
    plan = ctx.plan
    goal = Goal(plan.nodes, layout)

    def report_progress(health: HealthReport, pending: NextSteps, _steps: Sequence[Step]) -> None:
        on_progress(summarize(health, len(plan.nodes)) or pending.waiting_for)

    loop = ReconcileLoop(ctx.clients, ctx.reporter, report_progress, plan.announced, tolerated_issues=tolerated)
    with anyio.move_on_after(ctx.deadline.remaining):
        # Reapply the override after each restart, because a restarted server has its configured settings.
        async with apply_live_change_settings(ctx, ctx.clients), ctx.fail_fast(loop.stalls, ctx.clients.names):
            return await loop.run(goal)
    message = f"the nodes did not converge within {ctx.timeout:g} s"
    raise goal_timeout_error(ctx.deployment.command("doctor"), message, loop, goal)


async def join_cluster(ctx: ManagedContext, names: Collection[str]) -> None:
    """Wait until started nodes have rejoined their cluster. Other nodes may be stopped or unresponsive."""
    plan = ctx.plan
    reporter = ctx.reporter
    deadline = ctx.deadline
    others = ctx.clients.only(ctx.running.difference(names))
    responding = {*names, *responding_servers(await others.poll_with_retries())}
    members = [node for node in plan.nodes if node.name in responding]
    goal = Goal(members, absent=[node for node in plan.nodes if node not in members])
    clients = ctx.clients.only(responding)
    joined = anyio.CancelScope()

    def stop_when_joined(health: HealthReport, pending: NextSteps, _steps: Sequence[Step]) -> None:
        # Other nodes may have problems that no command solves.
        if not pending.steps and not _is_still_joining(health, names, loop.last_views):
            joined.cancel()

    loop = ReconcileLoop(clients, reporter, stop_when_joined, plan.announced)
    # The diagnosis would also blame absent nodes, which the started nodes do not wait for.
    fail_fast = nullcontext() if goal.absent else ctx.fail_fast(loop.stalls, names)
    with reporter.phase("join", "Joining", "Joined the cluster"):
        with anyio.move_on_after(deadline.remaining):
            async with apply_live_change_settings(ctx, clients), fail_fast:
                with joined:
                    await loop.run(goal)
            return
        message = f"{listing(sorted(names))} did not join the cluster within {deadline.seconds:g} s"
        raise goal_timeout_error(f"`valkey-bootstrap doctor {plan.name}`", message, loop, goal)


def _is_still_joining(health: HealthReport, names: Collection[str], views: Views) -> bool:
    """Return whether the started nodes are not part of the cluster yet.

    They and the other nodes must know each other and their roles, and their replicas must have synced again. If every
    slot has a running owner, the cluster must also be serving: a primary refuses commands for two seconds after it
    starts (`CLUSTER_WRITABLE_DELAY`), and the other nodes may report it as failing for longer.
    """
    nodes = responding_servers(views)
    ids = {view.id for view in nodes.values()}
    without_primary = {name for name, view in nodes.items() if view.primary and view.primary not in ids}
    started_ids = {view.id for name, view in nodes.items() if name in names}
    joining = {*names, *(name for name, view in nodes.items() if view.primary in started_ids)}
    if any(view.has_unwritten_keys for name, view in nodes.items() if name in joining):
        return True
    kinds: tuple[HealthIssueKind, ...] = ("silent", "unknown", "belief", "replication", "hidden", "address")
    if not health.issues_of("silent", "coverage"):
        kinds += ("state", "flag", "link")
    return any(
        issue.kind == "state" or issue.node in joining or issue.about in joining
        for issue in health.issues_of(*kinds)
        # A replica cannot be in sync while its primary is stopped.
        if not (issue.kind == "replication" and issue.node in without_primary)
        # On Valkey 8.1, a node that missed a failover lists the former primary's slots until the successor starts.
        and not (issue.kind == "belief" and issue.about in without_primary)
    )
