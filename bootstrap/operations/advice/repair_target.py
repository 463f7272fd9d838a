"""Derives the target of a repair plan from the evidence: which nodes are dead, and which shards the rest form."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.rules.cluster.processes import had_only_copy
from valkey_bootstrap.doctor.rules.cluster.redundancy import hosts_by_node
from valkey_bootstrap.doctor.rules.cluster.slot_owners import find_former_ids, unresponsive_peers
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.slots import SLOTS, SlotRange, common, count, divide, gaps, union
from valkey_bootstrap.reconcile.rules.topology import LostNode, current_layout, freshest_replica, unclaimed_slots
from valkey_bootstrap.reconcile.rules.views import TIMEOUT_CODES, NodeView, Peer, PollFailure, Views, responding_servers
from valkey_bootstrap.text import short_id


@dataclass(frozen=True, slots=True)
class DeadNode:
    """A node id that is gone permanently, unless the user revives a server that this tool cannot start.

    Args:
        name: the server that had this id, or "" if it is not among the nodes or now has a different id.
        slots: its slots that no other node has claimed.
        successor: the replica with the best copy of the keys in these slots, or "" if there is none.
        restarted_as: the server that has its keys under a new id, or "" if there is none.
    """

    id: str
    name: str
    slots: tuple[SlotRange, ...]
    successor: str = ""
    restarted_as: str = ""

    @property
    def label(self) -> str:
        return self.name or short_id(self.id)

    @property
    def loses_keys(self) -> bool:
        return bool(self.slots) and not (self.successor or self.restarted_as)


def find_dead_nodes(evidence: Evidence) -> list[DeadNode]:
    """Return the nodes that no peer can reach and that repairing a single server cannot recover."""
    nodes = responding_servers(evidence.views)
    absent = _absent_peers_by_id(nodes)
    names = {node_id: _find_node_name(evidence, peers) for node_id, peers in absent.items()}
    dead_ids = [
        node_id
        for node_id, peers in absent.items()
        if _is_down(evidence, names[node_id], peers) and _is_gone(evidence, names[node_id])
    ]
    returning = {names[node_id]: peers[0] for node_id, peers in absent.items() if node_id not in dead_ids}
    restarted = {old.id: name for name, old in find_former_ids(nodes).items()}
    # Ignore the slot claims of servers that have lost their `nodes.conf`.
    unclaimed = unclaimed_slots({name: view for name, view in nodes.items() if name not in restarted.values()})
    dead = []
    for node_id in dead_ids:
        slots = common(union(pair for peer in absent[node_id] for pair in peer.slots), unclaimed)
        successor = _choose_successor(node_id, nodes, returning) if slots else ""
        restarted_as = restarted.get(node_id, "") if slots and not successor else ""
        dead.append(DeadNode(node_id, names[node_id], slots, successor, restarted_as))
    return sorted(dead, key=lambda node: node.label)


def _absent_peers_by_id(nodes: Mapping[str, NodeView]) -> dict[str, list[Peer]]:
    """Return these nodes' CLUSTER NODES entries for all other nodes, grouped by id."""
    peers_by_id: dict[str, list[Peer]] = {}
    for peer in unresponsive_peers(nodes):
        if not peer.handshake:
            peers_by_id.setdefault(peer.id, []).append(peer)
    return peers_by_id


def _find_node_name(evidence: Evidence, peers: Sequence[Peer]) -> str:
    return next(filter(None, map(evidence.unresponsive_name, set(peers))), "")


def _is_down(evidence: Evidence, name: str, peers: Sequence[Peer]) -> bool:
    # Only stopped servers have lost files. The other nodes may not have noticed the stop yet.
    if name in evidence.lost_files:
        return True
    return all(peer.faults or not peer.connected for peer in peers)


def _is_gone(evidence: Evidence, name: str) -> bool:
    # Case 1: no server is known at its address.
    if not name:
        return True
    # Case 2: `start` recovers a managed server, unless that would lose data.
    if evidence.cluster:
        return evidence.lost_files.get(name) in ("all", "damaged") and had_only_copy(evidence, name)
    # Case 3: an external server is unresponsive, and has no known container or process.
    view = evidence.views.get(name)
    return (
        isinstance(view, PollFailure) and view.code in ("unreachable", *TIMEOUT_CODES) and name not in evidence.servers
    )


def _choose_successor(node_id: str, nodes: Mapping[str, NodeView], returning: Mapping[str, Peer]) -> str:
    replicas = [name for name, view in nodes.items() if view.primary == node_id]
    if replicas:
        return freshest_replica(replicas, nodes)
    return next((name for name, peer in returning.items() if peer.primary == node_id), "")


def completed_layout(evidence: Evidence, views: Views, dead: Collection[DeadNode]) -> Layout:
    """Return the layout of all remaining servers. `views` are the views after the `dead` nodes were replaced.

    Unused servers become the primaries of the lost shards. The rest become replicas where they are needed most.
    """
    nodes = responding_servers(views)
    current = current_layout(nodes, _find_returning_nodes(evidence, nodes, dead))
    serving = [shard for shard in current.shards if shard.slots]
    idle = [shard for shard in current.shards if not shard.slots]
    idle += [Shard(name, ()) for name in nodes if current.shard_of(name) is None]
    free = gaps(pair for shard in serving for pair in shard.slots)

    former_owners = [shard for shard in idle if _had_slots(shard.primary, nodes, evidence.key_holders)]
    idle.sort(key=lambda shard: shard not in former_owners)
    lost_shards = max(len(former_owners), sum(node.loses_keys for node in dead), _count_shards_for(free, serving, idle))
    new_owners = idle[: min(lost_shards, count(free))]
    shards = serving + [
        Shard(shard.primary, slots, shard.replicas)
        for shard, slots in zip(new_owners, divide(free, len(new_owners)), strict=True)
    ]
    hosts = hosts_by_node(evidence)
    for spare in idle[len(new_owners) :]:
        shards = _attach_as_replicas(shards, spare, hosts)
    return make_layout(shards)


def _find_returning_nodes(
    evidence: Evidence, nodes: Mapping[str, NodeView], dead: Collection[DeadNode]
) -> dict[str, LostNode]:
    """Return what the nodes report about peers that are unresponsive now but will be back after their repair."""
    dead_ids = {node.id for node in dead}
    returning = {}
    for node_id, peers in _absent_peers_by_id(nodes).items():
        name = _find_node_name(evidence, peers)
        if name and node_id not in dead_ids:
            returning[name] = LostNode(node_id, peers[0].slots, peers[0].primary)
    return returning


def _had_slots(name: str, nodes: Mapping[str, NodeView], holders: Mapping[int, str]) -> bool:
    """Return whether a primary without slots still holds keys of some, or other nodes still list it as an owner."""
    node_id = nodes[name].id if name in nodes else ""
    peers = [view.peers[node_id] for view in nodes.values() if node_id in view.peers]
    return name in holders.values() or any(peer.slots for peer in peers)


def _count_shards_for(free: Sequence[SlotRange], serving: Sequence[Shard], idle: Sequence[Shard]) -> int:
    """Return how many shards of average size these slots fill."""
    if not serving:
        return len(idle)
    average_size = (SLOTS - count(free)) / len(serving)
    return round(count(free) / average_size)


def _attach_as_replicas(shards: Sequence[Shard], spare: Shard, hosts: Mapping[str, str]) -> list[Shard]:
    """Add a primary without slots, with its replicas, to the smallest shard, if possible on another host."""

    def placement_cost(shard: Shard) -> tuple[int, bool]:
        return len(shard.replicas), hosts.get(shard.primary) == hosts.get(spare.primary)

    target = min(shards, key=placement_cost)
    grown = Shard(target.primary, target.slots, (*target.replicas, *spare.nodes))
    return [grown, *(shard for shard in shards if shard != target)]
