"""Finds the primary that currently owns a key, also while a fault is active."""

from __future__ import annotations

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.observe.node_status import NodeStatus
from valkey_bootstrap.operations.observe.status import make_status
from valkey_bootstrap.operations.state.cluster_state import read_state
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.manual_failover import find_slot_owner
from valkey_bootstrap.reconcile.rules.views import STOPPED, Views, responding_nodes


async def find_key_owner(deployment: Deployment, key: str | bytes) -> NodeStatus:
    """Return the status of a key's primary. Raises `Conflict` if it is down, and no replica has taken over."""
    slot = key_slot(key)
    state = await read_state(deployment)
    async with deployment.all_clients() as clients:
        # A lost node would delay the poll. Behind a partition, it would also still claim its slots.
        views = await clients.only(deployment.running_nodes - state.lost_nodes).poll_with_retries()
    owner = require_slot_owner(deployment, slot, views)
    status = make_status(deployment, state, {name: views.get(name, STOPPED) for name in deployment.names})
    return next(node for node in status.nodes if node.name == owner)


def require_slot_owner(deployment: Deployment, slot: int, views: Views) -> str:
    """Return the name of the responding primary that owns a slot, or raise `Conflict`."""
    responding = responding_nodes(views)
    if not any(view.slots for view in responding.values()):
        hint = f"bring it back first: {deployment.command('heal')}"
        raise Conflict("no primary responds", code="not-healthy", hint=hint)
    return find_slot_owner(slot, responding)
