"""The commands that migrate slots and keys between the servers of a `Simulation`, with the errors of real servers.

An atomic migration (``CLUSTER MIGRATESLOTS``) completes immediately. A key-by-key migration (``CLUSTER SETSLOT`` and
``MIGRATE``) can stop at any point and leave the slot open, as on a real server.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.slots import SLOTS, SlotRange, expand
from valkey_bootstrap.testing.simulation import Job, Refused, SimulatedNode, Simulation, ranges_to_mask, slot_of


def keys_in_slot(node: SimulatedNode, slot: int) -> list[str]:
    """Return the keys that a node holds in a slot, whether or not it owns the slot."""
    return [key for key in node.data.get("db0", {}) if slot_of(key) == slot]


def set_slot(simulation: Simulation, name: str, slot: int, action: str, node_id: str = "") -> None:
    """Run CLUSTER SETSLOT. `node_id` is the other node in the migration, or the owner for ``NODE``."""
    node = simulation.running_node(name)
    if node.primary is not None:
        raise Refused("Please use SETSLOT only with masters.")
    owns = bool(node.slots >> slot & 1)
    if action not in ("IMPORTING", "MIGRATING", "NODE", "STABLE") or (action != "STABLE" and not node_id):
        raise Refused("Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP")
    if action == "MIGRATING" and not owns:
        raise Refused(f"I'm not the owner of hash slot {slot}")
    if action == "IMPORTING" and owns:
        raise Refused(f"I'm already the owner of hash slot {slot}")
    if action == "STABLE":
        node.open_slots.pop(slot, None)
        return
    unknown_error = f"Unknown node {node_id}" if action == "NODE" else f"I don't know about node {node_id}"
    if action != "NODE" and node_id == node.id:
        raise Refused("Target node is myself")
    if node_id != node.id:
        _require_primary(node, node_id, unknown_error)
    if action == "NODE":
        _assign_slot(simulation, node, slot, node_id)
    elif action == "MIGRATING":
        node.open_slots[slot] = f"[{slot}->-{node_id}]"
    else:
        node.open_slots[slot] = f"[{slot}-<-{node_id}]"


def _require_primary(node: SimulatedNode, node_id: str, unknown_error: str) -> None:
    peer = node.peers.get(node_id)
    if peer is None or peer.handshake:
        raise Refused(unknown_error)
    if peer.role != "primary":
        raise Refused("Target node is not a master")


def _assign_slot(simulation: Simulation, node: SimulatedNode, slot: int, owner_id: str) -> None:
    mask = 1 << slot
    if owner_id != node.id:
        keys = keys_in_slot(node, slot)
        if keys and node.slots & mask:
            raise Refused(
                f"Can't assign hashslot {slot} to a different node while I still hold keys for this hash slot."
            )
        if not keys and "->-" in node.open_slots.get(slot, ""):
            del node.open_slots[slot]
        node.slots &= ~mask
    else:
        node.slots |= mask
        # Other nodes accept the new owner only if it has a higher epoch (`clusterBumpConfigEpochWithoutConsensus`).
        if node.open_slots.pop(slot, None):
            simulation.raise_epoch(node)
    simulation.note_change()


def migrate_slots(simulation: Simulation, name: str, slots: Sequence[SlotRange], target_id: str) -> None:
    """Run CLUSTER MIGRATESLOTS. The migration is complete when this returns."""
    node = simulation.running_node(name)
    if node.primary is not None:
        raise Refused("Slot migration can only be used on primary nodes.")
    for first, last in slots:
        if not (0 <= first < SLOTS and 0 <= last < SLOTS):
            raise Refused("Invalid or out of range slot")
        if first > last:
            raise Refused(f"Start slot number {first} is greater than end slot number {last}.")
    if target_id == node.id:
        raise Refused("Target node can not be this node.")
    if target_id not in node.peers:
        raise Refused(f"Unknown node name: {target_id}")
    if ranges_to_mask(tuple(slots)) & ~node.slots:
        raise Refused("Slots are not served by this node.")
    target = next(other.name for other in simulation.nodes.values() if other.id == target_id)
    simulation.give(name, target, expand(slots))
    simulation.jobs.insert(0, Job(node.id, target_id, tuple(slots)))


def migrate_keys(simulation: Simulation, name: str, address: Address, keys: Iterable[str], *, replace: bool) -> bool:
    """Run MIGRATE for those of `keys` that the node holds. Return whether it held any."""
    node = simulation.running_node(name)
    source_data = node.data.get("db0", {})
    present = [key for key in keys if key in source_data]
    if not present:
        return False
    target = next((other for other in simulation.nodes.values() if other.up and other.address == address), None)
    if target is None:
        raise Refused("IOERR error or timeout connecting to the client")
    target_data = target.data.setdefault("db0", {})
    busy = False
    for key in present:
        if key in target_data and not replace:
            busy = True
        else:
            target_data[key] = source_data.pop(key)
    simulation.note_change()
    if busy:
        raise Refused("Target instance replied with error: BUSYKEY Target key name already exists.")
    return True
