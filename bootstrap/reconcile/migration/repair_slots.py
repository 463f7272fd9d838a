"""Repairs the slots that an interrupted migration left open. `rules/open_slots.py` chooses the repair for each."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.migration.endpoints import MigrationConnector, run_setslots, setslot_commands
from valkey_bootstrap.reconcile.migration.key_by_key import move_keys, move_keys_to_owner
from valkey_bootstrap.reconcile.rules.open_slots import (
    ClaimSlot,
    FinishMigration,
    MarkStable,
    MoveKeysToOwner,
    StuckSlot,
    plan_slot_repairs,
    slots_to_count,
)
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers
from valkey_bootstrap.text import listing


async def repair_slots(
    deployment: Deployment, clients: Clients, views: Views, on_progress: Callable[[str, str, int, int], None]
) -> tuple[bool, list[StuckSlot]]:
    """Run one round of repairs. Return whether anything was repaired, and the slots that cannot be.

    `on_progress` receives a source, a target, and the numbers of slots and keys migrated between them.
    """
    try:
        repairs = plan_slot_repairs(views, await _count_keys(clients, views))
    except ValueError as error:
        raise NodeFailed(f"cannot parse the list of open slots: {error}", code="garbage") from error
    connector = MigrationConnector(deployment, responding_servers(views))
    closing = _group_repairs((step.node, step.owner, step.slot) for step in repairs if isinstance(step, MarkStable))
    claimed = _group_repairs((step.node, step.node, step.slot) for step in repairs if isinstance(step, ClaimSlot))
    strays = _group_repairs((step.node, step.owner, step.slot) for step in repairs if isinstance(step, MoveKeysToOwner))
    half_moved = _group_repairs(
        (step.source, step.target, step.slot) for step in repairs if isinstance(step, FinishMigration)
    )

    async def finish(source: str) -> None:
        for target, slots in half_moved[source].items():
            await move_keys(connector, source, target, slots, partial(on_progress, source, target))

    await run_concurrently(partial(_mark_stable, connector, node, by_owner) for node, by_owner in closing.items())
    await run_concurrently(partial(_claim_slots, connector, node, claimed[node][node]) for node in claimed)
    for node, by_owner in strays.items():
        for owner, slots in by_owner.items():
            async with connector.open_endpoints(node, owner) as endpoints:
                await move_keys_to_owner(endpoints, slots, partial(on_progress, node, owner))
    await run_concurrently(partial(finish, source) for source in half_moved)
    stuck = [step for step in repairs if isinstance(step, StuckSlot)]
    return len(stuck) < len(repairs), stuck


def _group_repairs(repairs: Iterable[tuple[str, str, int]]) -> dict[str, dict[str, list[int]]]:
    """Group slots by the node that is repaired, and then by the node that owns them afterwards."""
    groups: dict[str, dict[str, list[int]]] = {}
    for node, owner, slot in repairs:
        groups.setdefault(node, {}).setdefault(owner, []).append(slot)
    return groups


async def _count_keys(clients: Clients, views: Views) -> dict[tuple[str, int], int]:
    by_node: dict[str, list[int]] = {}
    for node, slot in slots_to_count(views):
        by_node.setdefault(node, []).append(slot)
    replies = await clients.run_checked(
        {name: [("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in slots] for name, slots in by_node.items()}
    )
    return {
        (name, slot): int(count)
        for name, slots in by_node.items()
        for slot, count in zip(slots, replies[name], strict=True)
    }


async def _mark_stable(connector: MigrationConnector, node: str, by_owner: Mapping[str, Sequence[int]]) -> None:
    """Clear the importing or migrating state of slots on a node.

    On a node that does not own a slot, set the owner first. Otherwise it might claim the slot once the state is
    cleared.
    """
    async with connector.open_pool(node) as pool:
        for owner, slots in by_owner.items():
            if owner != node:
                await run_setslots(pool, setslot_commands(slots, "NODE", connector.ids[owner]))
            await run_setslots(pool, setslot_commands(slots, "STABLE"))


async def _claim_slots(connector: MigrationConnector, node: str, slots: Sequence[int]) -> None:
    async with connector.open_pool(node) as pool:
        await run_setslots(pool, setslot_commands(slots, "NODE", connector.ids[node]))


def stuck_error(stuck: Sequence[StuckSlot], cluster: str, down: Sequence[str], retry_hint: str) -> NodeFailed:
    reasons: dict[str, list[str]] = {}
    for slot in stuck:
        reasons.setdefault(slot.node, []).append(slot.reason)
    first = stuck[0]
    more = f"; {len(stuck) - 1} more slots are partially migrated" if len(stuck) > 1 else ""
    hint = f"see what is wrong: `valkey-bootstrap doctor {cluster}`"
    if any(slot.needs_unresponsive for slot in stuck):
        remove = f"`valkey-bootstrap remove-node {' '.join(down)} --lose-data --fewer-replicas -c {cluster}`"
        hint = f"start {listing(down)} and {retry_hint}; or discard the keys stored there: {remove}"
    return NodeFailed(
        f"{first.node} {first.reason}{more}",
        code="open-slots",
        nodes={node: listing(messages, 3, separator="; ") for node, messages in reasons.items()},
        hint=hint,
    )
