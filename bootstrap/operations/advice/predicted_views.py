"""Predicts the nodes' views after a repair step, as input for the preflight check of the next command."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

from valkey_bootstrap.reconcile.rules.views import (
    NodeView,
    Peer,
    View,
    Views,
    cluster_views,
    responding_servers,
)


def after_takeover(views: Views, dead_id: str, replica: str) -> Views:
    """Return the views in which `replica` has taken the dead primary's slots and its other replicas."""
    nodes = responding_servers(views)
    if replica not in nodes:
        return views
    successor = nodes[replica].id
    slots = nodes[replica].peers[dead_id].slots

    def update_peer(peer: Peer) -> Peer:
        if peer.id == successor:
            return replace(peer, flags=peer.flags - {"slave"} | {"master"}, primary=None, slots=slots)
        if peer.id == dead_id:
            return replace(peer, slots=())
        if peer.primary == dead_id:
            return replace(peer, primary=successor)
        return peer

    def update_view(view: NodeView) -> NodeView:
        peers = {node_id: update_peer(peer) for node_id, peer in view.peers.items()}
        if view.id == successor:
            return replace(view, peers=peers, link="")
        if view.primary == dead_id:
            return replace(view, peers=peers, link="up")
        return replace(view, peers=peers)

    return _map_views(views, update_view)


def after_forget(views: Views, ids: Collection[str]) -> Views:
    def update_view(view: NodeView) -> NodeView:
        return replace(view, peers={node_id: peer for node_id, peer in view.peers.items() if node_id not in ids})

    return _map_views(views, update_view)


def after_reset(views: Views, name: str) -> Views:
    """Return the views in which the node has no keys, slots, primary or peers."""
    view = cluster_views(views)[name]
    myself = replace(view.myself, flags=frozenset({"myself", "master"}), primary=None, slots=(), open_slots=())
    return {**views, name: replace(view, peers={view.id: myself}, keys={}, link="")}


def after_meet(views: Views, member: str, name: str) -> Views:
    """Return the views in which `member` knows the node `name`."""
    nodes = cluster_views(views)
    peer = replace(nodes[name].myself, flags=nodes[name].myself.flags - {"myself"})
    return {**views, member: replace(nodes[member], peers={**nodes[member].peers, peer.id: peer})}


def _map_views(views: Views, update_view: Callable[[NodeView], NodeView]) -> Views:
    updated: dict[str, View] = dict(views)
    updated |= {name: update_view(view) for name, view in responding_servers(views).items()}
    return updated
