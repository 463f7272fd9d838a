"""Starts and stops the servers of a deployment, and changes their roles, in the way that its topology needs."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.steering.base import Steering
from valkey_bootstrap.operations.steering.cluster import ClusterSteering
from valkey_bootstrap.reconcile.deployment import Deployment, Managed


def steering_of(deployment: Deployment) -> Steering:
    if deployment.discovery.has_slots:
        return ClusterSteering()
    from valkey_bootstrap.operations.steering.replicated import ReplicatedSteering

    return ReplicatedSteering()


async def stop_if_running(cluster: Managed, names: Sequence[str], reporter: Reporter) -> None:
    """Stop those of these nodes that run now."""
    present = await cluster.refreshed()
    await steering_of(cluster).stop(present, [name for name in names if name in present.record.running], reporter)
