"""Forms and verifies a primary with its replicas and Sentinels."""

from __future__ import annotations

from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.base import FormResult
from valkey_bootstrap.operations.drivers.replication.convergence import await_ready
from valkey_bootstrap.operations.drivers.replication.sentinels import set_steady_periods
from valkey_bootstrap.operations.nodes.write_check import check_writes
from valkey_bootstrap.reconcile.progress import CONVERGENCE_PHASE, PhaseSequence
from valkey_bootstrap.reconcile.readiness import check_modules, verify_writes
from valkey_bootstrap.reconcile.rules.topology import current_layout
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers


async def form_replication(ctx: ManagedContext) -> FormResult:
    """Wait until a failover would work: the replicas are in sync, and every Sentinel knows all nodes.

    The nodes have their roles from the start, so that a replica never accepts a write.
    """
    names = ctx.deployment.names
    # A Sentinel that Docker has restarted has the default periods.
    await set_steady_periods(ctx, ctx.deployment.sentinels)
    with PhaseSequence(ctx.reporter) as phases:
        views = await await_ready(ctx, names, lambda missing: phases.show(CONVERGENCE_PHASE).progress(0, missing))
    is_first = ctx.is_first_start
    return FormResult(views, changed=is_first, is_first_formation=is_first, allows_test_key=is_first)


async def verify_replication(ctx: ManagedContext, formed: FormResult) -> Views:
    """Check that the primary accepts writes, and that the servers have loaded their modules."""
    with ctx.reporter.phase("proof", "Checking every node", "Checked every node", total=len(ctx.deployment.names)):
        await check_writes(ctx, formed.views)
        if formed.allows_test_key:
            layout = current_layout(responding_servers(formed.views))
            await verify_writes(layout, {}, ctx.all_clients, ctx.deployment.access.connect, ctx.reporter)
        await check_modules(ctx.plan, ctx.all_clients)
    return formed.views
