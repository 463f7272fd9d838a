"""Waits for a cluster to converge, and diagnoses the cause if it does not."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import TYPE_CHECKING

import anyio

from valkey_bootstrap.concurrency import background_task
from valkey_bootstrap.operations.context import D, ManagedContext, OperationContext
from valkey_bootstrap.operations.observe.polling import ProgressCallback
from valkey_bootstrap.operations.observe.status import not_in_time
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.loop import ReconcileLoop
from valkey_bootstrap.reconcile.rules.commands import Step
from valkey_bootstrap.reconcile.rules.convergence import HealthIssueKind, HealthReport, summarize
from valkey_bootstrap.reconcile.rules.next_steps import Goal, NextSteps
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers
from valkey_bootstrap.reconcile.stalls import StallDetector
from valkey_bootstrap.reconcile.tuning import fast_window, in_use, own_window
from valkey_bootstrap.runtimes.port_probes import LocalOrigin

if TYPE_CHECKING:
    from valkey_bootstrap.operations.observe.timeout_causes import TimeoutDiagnoser


@asynccontextmanager
async def readiness_deadline(ctx: OperationContext[D]) -> AsyncIterator[StallDetector]:
    """Abort the block with a diagnosis of what is missing and why: at the deadline, or on a permanent failure."""
    stalls = StallDetector()

    async def watch() -> None:
        await stalls.wait_for_stall()
        raise await _inquiry(ctx).lasting_cause(stalls)

    with anyio.move_on_after(ctx.deadline.remaining) as scope:
        async with background_task(watch):
            yield stalls
    if scope.cancelled_caught:
        raise await _inquiry(ctx).explain_timeout(ctx.timeout, ctx.reporter)


def _inquiry(ctx: OperationContext[D]) -> TimeoutDiagnoser:
    # Imported here, because most formations do not need the doctor.
    from valkey_bootstrap.operations.observe.timeout_causes import TimeoutDiagnoser

    cluster = ctx.deployment
    if isinstance(cluster, ManagedDeployment):
        return TimeoutDiagnoser(
            ctx.plan, ctx.clients, cluster.credentials, cluster.runtime.vantages(cluster.record), managed=True
        )
    return TimeoutDiagnoser(ctx.plan, ctx.clients, cluster.credentials, [LocalOrigin()], managed=False)


def fast_gossip(ctx: ManagedContext, clients: Clients) -> AbstractAsyncContextManager[object]:
    """Make these servers ping more often during a block. Clients may be using them."""
    return fast_window(own_window(ctx.plan, in_use), clients, ctx.reporter)


async def converge(
    ctx: ManagedContext, layout: Layout | None, tell: ProgressCallback, may_remain: Collection[HealthIssueKind]
) -> Views:
    """Apply the roles of a layout, and wait for convergence. A `layout` of None keeps the current roles."""
    plan = ctx.plan
    goal = Goal(plan.nodes, layout)

    def tell_agreement(agreement: HealthReport, *_: object) -> None:
        tell(summarize(agreement, len(plan.nodes)))

    loop = ReconcileLoop(ctx.clients, ctx.reporter, tell_agreement, plan.announced, may_remain=may_remain)
    with anyio.move_on_after(ctx.deadline.remaining):
        # Reapply the override after each restart, because a restarted server has its configured settings.
        async with fast_gossip(ctx, ctx.clients), ctx.failing_early(loop.stalls, ctx.clients.names):
            return await loop.run(goal)
    text = f"the nodes did not agree after {ctx.timeout:g} s"
    raise not_in_time(ctx.deployment.command("doctor"), text, loop, goal)


async def join(ctx: ManagedContext, names: Collection[str]) -> None:
    """Wait until started nodes have rejoined their cluster. Other nodes may be stopped or unresponsive."""
    plan = ctx.plan
    reporter = ctx.reporter
    deadline = ctx.deadline
    others = ctx.clients.only(ctx.running.difference(names))
    working = {*names, *responding_servers(await others.poll_patiently())}
    members = [node for node in plan.nodes if node.name in working]
    goal = Goal(members, absent=[node for node in plan.nodes if node not in members])
    clients = ctx.clients.only(working)
    joined = anyio.CancelScope()

    def stop_when_joined(agreement: HealthReport, todo: NextSteps, _steps: Sequence[Step]) -> None:
        # Other nodes may have problems that no command solves.
        if not todo.steps and not _still_joining(agreement, names, loop.last):
            joined.cancel()

    loop = ReconcileLoop(clients, reporter, stop_when_joined, plan.announced)
    # The diagnosis would also blame absent nodes, which the started nodes do not wait for.
    failing_early = nullcontext() if goal.absent else ctx.failing_early(loop.stalls, names)
    with reporter.phase("join", "Joining", "Joined the cluster"):
        with anyio.move_on_after(deadline.remaining):
            async with fast_gossip(ctx, clients), failing_early:
                with joined:
                    await loop.run(goal)
            return
        text = f"{listing(sorted(names))} did not join the cluster within {deadline.seconds:g} s"
        raise not_in_time(f"`valkey-bootstrap doctor {plan.name}`", text, loop, goal)


def _still_joining(agreement: HealthReport, names: Collection[str], views: Views) -> bool:
    """Return whether the started nodes are not part of the cluster yet.

    They and the other nodes must know each other and their roles. If every slot has a running owner, the cluster must
    also be serving: a primary refuses commands for two seconds after it starts (`CLUSTER_WRITABLE_DELAY`), and the
    other nodes may report it as failing for longer.
    """
    nodes = responding_servers(views)
    ids = {view.id for view in nodes.values()}
    kinds: tuple[HealthIssueKind, ...] = ("silent", "unknown", "belief", "replication", "hidden", "address")
    if not agreement.of("silent", "coverage"):
        kinds += ("state", "flag", "link")
    return any(
        doubt.kind == "state" or doubt.node in names or doubt.about in names
        for doubt in agreement.of(*kinds)
        # A replica cannot be in sync while its primary is stopped.
        if not (doubt.kind == "replication" and nodes[doubt.node].myself.primary not in ids)
    )
