"""Verifies that a formed cluster is ready for clients."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.context import D, OperationContext
from valkey_bootstrap.operations.drivers.base import FormResult
from valkey_bootstrap.operations.drivers.cluster.convergence import readiness_deadline
from valkey_bootstrap.operations.nodes.write_check import check_writes
from valkey_bootstrap.operations.observe.announced_host import check_announced_host
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.spec import replica_counts
from valkey_bootstrap.reconcile.loop import ReconcileLoop
from valkey_bootstrap.reconcile.readiness import check_modules, verify_container_network, verify_writes
from valkey_bootstrap.reconcile.rules.commands import Step
from valkey_bootstrap.reconcile.rules.convergence import (
    HealthIssueKind,
    HealthReport,
    check_converged,
    describe_replica_drift,
    has_same_counts,
    layout_mismatches,
    promoted_replicas,
    summarize,
)
from valkey_bootstrap.reconcile.rules.next_steps import Goal, NextSteps
from valkey_bootstrap.reconcile.rules.topology import current_layout
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers

_TOLERATED_ISSUES: tuple[HealthIssueKind, ...] = ("open", "link")
"""The health issues that are tolerated in the last poll.

A slot remains open if `form_cluster` could not finish its migration, which the status reports. `form_cluster` has also
seen every link connected, but in a large cluster Valkey reopens some links when the node timeout is restored.
"""


async def verify_cluster(ctx: OperationContext[D], formed: FormResult) -> Views:
    """Check that every primary accepts writes, and that the cluster has converged. Return the last converged views."""
    plan = ctx.plan
    total = len(plan.nodes)
    async with readiness_deadline(ctx) as stalls:
        with ctx.reporter.phase("proof", "Checking every node", "Checked every node", total=total) as phase:

            def report_progress(health: HealthReport, _pending: NextSteps, _steps: Sequence[Step]) -> None:
                unready = len({issue.node for issue in health.issues})
                phase.progress(total - min(unready, total), summarize(health, total))

            if formed.allows_test_key:
                await _write_test_keys(ctx, formed.views)
            loop = ReconcileLoop(
                ctx.clients,
                ctx.reporter,
                report_progress,
                plan.announced,
                tolerated_issues=_TOLERATED_ISSUES,
                stalls=stalls,
            )
            goal = Goal(plan.nodes)
            views = await loop.run(goal)
            if loop.check_converged(goal).issues_of("link"):
                views = formed.views
            layout = _converged_layout(plan, views, exact=formed.is_first_formation)
            await check_modules(plan, ctx.clients)
        for warning in _layout_warnings(plan, layout, exact=formed.is_first_formation):
            ctx.reporter.warn(warning)
        if not formed.allows_test_key:
            await check_writes(ctx, views)
    return views


async def _write_test_keys(ctx: OperationContext[D], views: Views) -> None:
    plan = ctx.plan
    layout = current_layout(responding_servers(views))
    # The keys go to the addresses that clients are redirected to, unless those are only for other machines.
    unrouted = plan.announcement is not None and not plan.announcement.routed
    remote_only = unrouted or any(node.addresses.outward for node in plan.nodes)
    # Nor is a stale hostname used. It gets one warning for all nodes.
    stale_host = await check_announced_host(ctx.deployment)
    announcing_nodes = {} if remote_only or stale_host else responding_servers(views)
    await verify_writes(layout, announcing_nodes, ctx.clients, ctx.deployment.access.connect, ctx.reporter)
    if plan.network is not None:
        await verify_container_network(plan, layout, ctx.clients)


def _converged_layout(plan: Plan, views: Views, *, exact: bool) -> Layout:
    """Return the layout that all nodes agree on. With `exact`, raise `NodeFailed` if it is not the planned one."""
    layout = check_converged(views).layout
    assert layout is not None, "the loop ends when all nodes agree"
    if not exact:
        return layout
    differences = layout_mismatches(layout, plan.layout)
    if differences:
        if plan.runtime == "none":
            cluster = "the cluster"
            hint = f"see `valkey-bootstrap status {plan.nodes[0].addresses.host}`"
        else:
            cluster = f'"{plan.name}"'
            hint = f"restore the planned topology: {_scale_command(plan)}"
        raise NodeFailed(
            f"{cluster} does not match the planned topology: {'; '.join(differences)}",
            code="another-cluster",
            hint=hint,
        )
    return layout


def _layout_warnings(plan: Plan, layout: Layout, *, exact: bool) -> Iterator[str]:
    if exact:
        for planned, promoted in promoted_replicas(layout, plan.layout).items():
            yield f"{promoted} took over from {planned}, which did not respond while the cluster was forming"
        return
    warning = _replica_count_warning(plan, layout)
    if warning:
        yield warning


def _replica_count_warning(plan: Plan, layout: Layout) -> str:
    """Return a warning if the primaries' replica counts differ from the plan, otherwise "".

    The warning names the command that restores the plan. There is no such command for external servers, or after
    individual nodes were added or removed.
    """
    if plan.runtime == "none" and not has_same_counts(layout, plan.layout):
        # A broken cluster was repaired. Its counts were not requested, but derived from the number of servers.
        return ""
    warning = describe_replica_drift(layout, plan.layout)
    planned = sorted(len(shard.replicas) for shard in plan.layout.shards if shard.slots)
    if warning and plan.runtime != "none" and planned == sorted(replica_counts(plan.spec)):
        return f"{warning}; to restore the planned topology, run {_scale_command(plan)}"
    return warning


def _scale_command(plan: Plan) -> str:
    return f"`valkey-bootstrap scale {plan.name} --nodes {len(plan.nodes)} --replicas {plan.spec.replicas}`"
