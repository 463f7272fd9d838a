"""Deletes clusters that this tool created, including those whose creation was interrupted."""

from __future__ import annotations

from math import inf

import anyio

from valkey_bootstrap.errors import NodeFailed, NotConverged
from valkey_bootstrap.operations.lookup.find import only, raise_first
from valkey_bootstrap.operations.state.locking import claim_in_turn
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.deployment import Deployment, managed
from valkey_bootstrap.runtimes import Inventory
from valkey_bootstrap.runtimes.base import Runtime

DELETE_SECONDS = 60.0
"""How long deleting a temporary cluster may take."""


async def delete(runtime: Runtime, name: str) -> bool:
    """Delete a cluster's servers and everything that belongs to them. Return whether the cluster existed."""
    async with runtime.claim(name):
        return await delete_claimed(runtime, name)


async def delete_orphan(runtime: Runtime, name: str) -> bool:
    """Delete a cluster that was listed as an orphan, unless a command has since adopted or replaced it."""
    async with runtime.claim(name):
        if not any(record.orphan for record in await runtime.inventory(name)):
            return False
        return await delete_claimed(runtime, name)


async def delete_claimed(runtime: Runtime, name: str) -> bool:
    """Implement `delete`. The caller must hold the cluster's lock."""
    existed = bool(await runtime.inventory(name))
    left = await runtime.remove(name)
    if left:
        raise NodeFailed(
            f'parts of "{name}" could not be removed: {listing(left)}',
            code="left-behind",
            hint=f"try again: `valkey-bootstrap delete {name}`; or remove them by hand",
        )
    return existed


async def delete_own(deployment: Deployment, *, until: float = 0.0) -> bool:
    """Delete the cluster that a handle refers to.

    If it has already been deleted and another cluster now has its name, that cluster is kept. `until` is the deadline
    for acquiring the lock; see `acquire_cluster_lock`.
    """
    cluster = managed(deployment, "delete them")
    runtime = cluster.runtime
    name = cluster.name
    async with claim_in_turn(runtime, name, until=until):
        if any(record.created_at != cluster.record.created_at for record in await runtime.inventory(name)):
            return False
        return await delete_claimed(runtime, name)


async def delete_temporary(deployment: Deployment) -> bool:
    """Delete a cluster that existed only for a block or a command, even if this task is cancelled.

    If another operation is still working on the cluster, wait for it to finish first.
    """
    with anyio.move_on_after(DELETE_SECONDS, shield=True):
        return await delete_own(deployment, until=inf)
    raise NotConverged(
        f'the cluster "{deployment.name}" was not deleted within {DELETE_SECONDS:g} s',
        code="left-behind",
        hint=f"delete it: `valkey-bootstrap delete {deployment.name}`",
    )


async def delete_named(name: str, inventory: Inventory) -> bool:
    """Delete the cluster of this name in the runtime that has it.

    If no runtime has a record of the cluster, an interrupted command may still have left parts of it. These are
    removed from every runtime.
    """
    if inventory.found:
        return await delete(only(inventory.found, name).runtime, name)
    raise_first(inventory.errors)
    existed = [await delete(runtime, name) for runtime in inventory.answered]
    return any(existed)
