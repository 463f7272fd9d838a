"""Restores the primaries from before a fault.

On Redis, and on Valkey before 8.1, a second `CLUSTER FAILOVER` in a shard gets no votes for twice the node timeout, and
its retry waits twice as long. Consecutive tests would each wait 20 s, so these servers switch over without an election.
"""

from __future__ import annotations

from functools import partial

from valkey_bootstrap.concurrency import run_shielded
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.cluster.convergence import converge_cluster
from valkey_bootstrap.operations.observe.polling import ProgressCallback, poll_until
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.scaling import primary_after_failover
from valkey_bootstrap.planning.server_versions import limits_manual_failovers
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.loop import run_steps
from valkey_bootstrap.reconcile.rules.commands import UNPAUSE, TakeOver, write_pause_command
from valkey_bootstrap.reconcile.rules.topology import current_layout
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers

_PAUSE_SECONDS = 10.0
"""The maximum time for which a primary pauses writes, even if this process is killed."""

_STEP_SECONDS = 2.0
"""The timeout for the replica to catch up, and for the primary to step down."""


async def fail_back(ctx: ManagedContext, layout: Layout, on_progress: ProgressCallback) -> Views:
    """Apply the roles of a layout to a converged cluster, without losing a write."""
    if limits_manual_failovers(ctx.plan.server):
        # `converge_cluster` has just waited until the replicas have their keys on disk.
        for shard in current_layout(responding_servers(await ctx.clients.poll_with_retries())).shards:
            successor = primary_after_failover(shard, layout)
            if shard.slots and successor in shard.replicas:
                await run_shielded(partial(_switch_over, ctx, shard.primary, successor))
    return await converge_cluster(ctx, layout, on_progress, ())


async def _switch_over(ctx: ManagedContext, primary: str, replica: str) -> None:
    """Pause writes, and let the replica take over once it has them all. If it cannot, an election follows."""

    def describe_lag(views: Views) -> str:
        nodes = responding_servers(views)
        in_sync = nodes.keys() == views.keys() and nodes[replica].offset == nodes[primary].offset
        return "" if in_sync and nodes[replica].link == "up" else f"{replica} has not caught up with {primary}"

    def describe_role(views: Views) -> str:
        view = responding_servers(views).get(primary)
        return "" if view and view.role == "replica" else f"{primary} is still a primary"

    pair = ctx.clients.only({primary, replica})
    [reply] = await pair.run(primary, write_pause_command(_PAUSE_SECONDS))
    if isinstance(reply, ServerError):
        return
    if not (await poll_until(pair, describe_lag, _STEP_SECONDS)).missing:
        await run_steps(pair, ctx.reporter, [TakeOver(replica)])
        if (await poll_until(pair, describe_role, _STEP_SECONDS)).missing:
            return  # It stays paused, since it would lose the writes that it accepts now.
    await pair.run(primary, UNPAUSE)
