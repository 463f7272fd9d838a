"""Restores the planned roles and slots of a running cluster."""

from __future__ import annotations

from collections.abc import Sequence

import anyio

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.cluster.bootstrap import epoch_and_slot_commands
from valkey_bootstrap.operations.drivers.cluster.bootstrap_setup import form_cluster
from valkey_bootstrap.operations.drivers.cluster.startup_delay import hide_cluster_state
from valkey_bootstrap.operations.drivers.cluster.verify import verify_cluster
from valkey_bootstrap.planning.moves import SlotMove
from valkey_bootstrap.planning.scaling import moves_between
from valkey_bootstrap.reconcile.loop import FAILOVER_SECONDS, ReconcileLoop, run_steps
from valkey_bootstrap.reconcile.rules.commands import CLEAR_PRIMARY
from valkey_bootstrap.reconcile.rules.convergence import check_converged
from valkey_bootstrap.reconcile.rules.next_steps import Goal
from valkey_bootstrap.reconcile.rules.topology import current_layout
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers

CONVERGE_SECONDS = 0.5
"""How long nodes may disagree before the cluster is formed again. Gossip sometimes lags after a failover."""


async def restore_cluster_plan(ctx: ManagedContext, views: Views | None) -> Views:
    """Restore the planned cluster, and return the views of the last poll. The caller holds the cluster's lock.

    Failovers are enough if there are `views`, and only roles have changed. Otherwise the cluster is formed again.
    """
    if views is not None:
        restored = await _restore_roles(ctx, views)
        if restored is not None:
            return restored
    return await _form_again(ctx)


async def _form_again(ctx: ManagedContext) -> Views:
    """Form a new cluster of the same servers, and return the views of the last poll.

    This always works, and is no slower than repairing lost nodes, slots or epochs.
    """
    await run_per_node(ctx.clients.names, lambda name: hide_cluster_state(ctx, name))
    while True:
        last_attempt = anyio.current_time() > ctx.deadline.at
        try:
            all_alone = await _reset_nodes(ctx)
            if all_alone or last_attempt:
                break
        except NodeFailed as error:
            # A replica with keys was promoted in the meantime.
            if last_attempt or "containing keys" not in "".join(error.nodes.values()):
                raise
    formed = await form_cluster(ctx)
    return await verify_cluster(ctx, formed)


async def _reset_nodes(ctx: ManagedContext) -> bool:
    """Give all servers new ids and their planned slots. Return whether none of them knows another node now.

    The resets are not simultaneous. A server that has not been reset yet may meet one that has, which then
    permanently keeps the old id as a slot owner. Servers automatically send MEET to a node that has not connected
    for some time.
    """
    clients = ctx.clients
    # Primaries are emptied first, because a primary with keys refuses CLUSTER RESET. A replica drops its keys.
    await run_per_node(clients.names, lambda name: _flush_primary(ctx, name))
    await run_steps(clients, ctx.reporter, epoch_and_slot_commands(ctx.plan.nodes, reset=clients.names))
    # A server may accept a connection while it replies to the first poll, and read the MEET only afterwards.
    await clients.poll()
    return all(view.alone for view in responding_servers(await clients.poll_with_retries()).values())


async def _flush_primary(ctx: ManagedContext, name: str) -> None:
    """Delete all data of a primary. A replica rejects the writes."""
    node = next(node for node in ctx.plan.nodes if node.name == name)
    # With this setting, a primary refuses writes until its replicas are in sync. They may just have been started.
    key = "min-replicas-to-write"
    allow = ("CONFIG", "SET", key, "0")
    restore = ("CONFIG", "SET", key, node.setting(key, "0"))
    await ctx.clients.run(name, allow, *CLEAR_PRIMARY, ("FLUSHALL", "SYNC"), restore)


async def _restore_roles(ctx: ManagedContext, views: Views) -> Views | None:
    """Restore the planned roles with failovers, and return the views of the last poll.

    Return None if slots have moved or are unassigned, or if the nodes do not converge. It is then faster to form
    the cluster again.
    """
    plan = ctx.plan
    current = current_layout(responding_servers(views))
    if current.slots < plan.layout.slots or moves_between(current, plan.layout):
        return None
    if check_converged(views).issues_of("unknown"):
        # A forgotten node can be met again, but its ban spreads by gossip for a minute and removes it once more.
        # Only a new id is safe from that.
        return None
    with anyio.move_on_after(CONVERGE_SECONDS) as scope:

        def extend_deadline() -> None:
            scope.deadline = anyio.current_time() + FAILOVER_SECONDS

        async def abort_on_move(_moves: Sequence[SlotMove]) -> None:
            scope.cancel()

        loop = ReconcileLoop(
            ctx.clients, ctx.reporter, announced=plan.announced, move_slots=abort_on_move, on_progress=extend_deadline
        )
        return await loop.run(Goal(plan.nodes, plan.layout))
    return None
