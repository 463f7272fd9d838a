"""Repairs the slots that an interrupted migration left open. `rules/open_slots.py` chooses the repair for each."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.move_by_key import bring_home, move_keys
from valkey_bootstrap.reconcile.move_links import MigrationConnector, setslot, tell_dealt
from valkey_bootstrap.reconcile.rules.open_slots import (
    ClaimSlot,
    FinishMigration,
    MarkStable,
    MoveKeysToOwner,
    StuckSlot,
    repair,
    to_count,
)
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers


async def repair_slots(
    deployment: Deployment, clients: Clients, views: Views, tell: Callable[[str, str, int, int], None]
) -> tuple[bool, list[StuckSlot]]:
    """Run one round of repairs. Return whether anything was repaired, and the slots that cannot be.

    `on_progress` receives a source, a target, and the numbers of slots and keys migrated between them.
    """
    try:
        todo = repair(views, await _count_keys(clients, views))
    except ValueError as error:
        raise NodeFailed(f"the list of half moved slots cannot be read: {error}", code="garbage") from error
    links = MigrationConnector(deployment, responding_servers(views))
    closing = _grouped((step.node, step.owner, step.slot) for step in todo if isinstance(step, MarkStable))
    claimed = _grouped((step.node, step.node, step.slot) for step in todo if isinstance(step, ClaimSlot))
    strays = _grouped((step.node, step.owner, step.slot) for step in todo if isinstance(step, MoveKeysToOwner))
    half_moved = _grouped((step.source, step.target, step.slot) for step in todo if isinstance(step, FinishMigration))

    async def finish(source: str) -> None:
        for target, slots in half_moved[source].items():
            await move_keys(links, source, target, slots, partial(tell, source, target))

    await run_concurrently(partial(_close, links, node, by_owner) for node, by_owner in closing.items())
    await run_concurrently(partial(_claim, links, node, claimed[node][node]) for node in claimed)
    for node, by_owner in strays.items():
        for owner, slots in by_owner.items():
            async with links.between(node, owner) as ends:
                await bring_home(ends, slots, partial(tell, node, owner))
    await run_concurrently(partial(finish, source) for source in half_moved)
    stuck = [step for step in todo if isinstance(step, StuckSlot)]
    return len(stuck) < len(todo), stuck


def _grouped(repairs: Iterable[tuple[str, str, int]]) -> dict[str, dict[str, list[int]]]:
    """Group slots by the node that is repaired, and then by the node that owns them afterwards."""
    found: dict[str, dict[str, list[int]]] = {}
    for node, owner, slot in repairs:
        found.setdefault(node, {}).setdefault(owner, []).append(slot)
    return found


async def _count_keys(clients: Clients, views: Views) -> dict[tuple[str, int], int]:
    by_node: dict[str, list[int]] = {}
    for node, slot in to_count(views):
        by_node.setdefault(node, []).append(slot)
    replies = await clients.run_checked(
        {name: [("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in slots] for name, slots in by_node.items()}
    )
    return {
        (name, slot): int(count)
        for name, slots in by_node.items()
        for slot, count in zip(slots, replies[name], strict=True)
    }


async def _close(links: MigrationConnector, node: str, by_owner: Mapping[str, Sequence[int]]) -> None:
    """Clear the importing or migrating state of slots on a node.

    On a node that does not own a slot, set the owner first. Otherwise it might claim the slot once the state is
    cleared.
    """
    async with links.lanes(node) as lanes:
        for owner, slots in by_owner.items():
            if owner != node:
                await tell_dealt(lanes, setslot(slots, "NODE", links.ids[owner]))
            await tell_dealt(lanes, setslot(slots, "STABLE"))


async def _claim(links: MigrationConnector, node: str, slots: Sequence[int]) -> None:
    async with links.lanes(node) as lanes:
        await tell_dealt(lanes, setslot(slots, "NODE", links.ids[node]))


def stuck_error(stuck: Sequence[StuckSlot], cluster: str, silent: Sequence[str], again: str) -> NodeFailed:
    reasons: dict[str, list[str]] = {}
    for slot in stuck:
        reasons.setdefault(slot.node, []).append(slot.reason)
    first = stuck[0]
    more = f"; {len(stuck) - 1} more slots are half moved" if len(stuck) > 1 else ""
    hint = f"see what is wrong: `valkey-bootstrap doctor {cluster}`"
    if any(slot.needs_silent for slot in stuck):
        remove = f"`valkey-bootstrap remove-node {' '.join(silent)} --lose-data --fewer-replicas -c {cluster}`"
        hint = f"start {listing(silent)}, and {again}; or give up the keys there: {remove}"
    return NodeFailed(
        f"{first.node} {first.reason}{more}",
        code="open-slots",
        nodes={node: listing(found, 3, separator="; ") for node, found in reasons.items()},
        hint=hint,
    )
