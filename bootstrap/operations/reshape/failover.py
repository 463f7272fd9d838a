"""Promotes a replica to be the primary of its shard, and waits for the cluster to converge."""

from __future__ import annotations

from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import begin_operation
from valkey_bootstrap.operations.drivers.dispatch import driver_for
from valkey_bootstrap.operations.observe.status import Status
from valkey_bootstrap.operations.state.policy_table import Intent
from valkey_bootstrap.reconcile.deployment import Deployment


async def failover(cluster: Deployment, ref: str | int, reporter: Reporter, *, timeout: float) -> Status:
    """Promote a replica, or the best replica of a primary.

    If the primary responds, no write is lost: it pauses writes until the replica has caught up, and then the two swap
    roles. If the primary is dead, the writes that the replica had not received are lost, and a warning is reported.
    """
    async with begin_operation(cluster, Intent("failover"), reporter, timeout=timeout) as ctx:
        return await driver_for(ctx.deployment).promote(ctx, ref)
