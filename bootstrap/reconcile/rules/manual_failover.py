"""Chooses the replica to promote in a manual failover, and computes the resulting layout."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.slots import common
from valkey_bootstrap.reconcile.rules.topology import LostNode, freshest_replica
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, responding_servers


def best_replica(node: str, views: Views, dead: Mapping[str, LostNode] | None = None) -> str | None:
    """Return the replica to promote.

    This is the node itself if it is a replica. For a primary, it is the connected replica that has received most of the
    primary's writes, or None if no replica is connected. Replicas of a dead primary need not be connected.
    """
    nodes = responding_servers(views)
    lost = (dead or {}).get(node)
    if lost is None and nodes[node].role == "replica":
        return node
    primary = nodes[node].id if lost is None else lost.id
    replicas = [name for name, view in nodes.items() if view.primary == primary and (view.link == "up" or lost)]
    return freshest_replica(replicas, nodes) if replicas else None


def layout_after_failover(layout: Layout, replica: str, *, absent: Collection[str] = ()) -> Layout:
    """Return the layout in which this replica and its primary have swapped roles, without the absent nodes."""
    shards = []
    for shard in layout.shards:
        if replica in shard.replicas:
            others = tuple(name for name in shard.nodes if name != replica and name not in absent)
            shards.append(Shard(replica, shard.slots, others))
        else:
            shards.append(shard)
    return make_layout(shards)


def find_slot_owner(slot: int, nodes: Mapping[str, NodeView]) -> str:
    """Return the primary that owns a slot. Raises `Conflict` if it is not among these nodes."""
    for name, view in nodes.items():
        if common(view.slots, [(slot, slot)]):
            return name
    hint = "wait until a replica has taken over, or bring the primary back: `valkey-bootstrap heal`"
    raise Conflict(f"no responding node owns slot {slot}", code="not-healthy", hint=hint)
