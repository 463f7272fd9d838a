"""Checks the health of servers in cluster mode, which divide the slots among them and communicate by gossip."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.text import short_id
from valkey_bootstrap.reconcile.clients import poll_cluster_node
from valkey_bootstrap.reconcile.health_checkers.base import RoleInfo
from valkey_bootstrap.reconcile.nodes import NodeClient
from valkey_bootstrap.reconcile.rules.cluster_health import SLOTS_MOVE, RedundancyGap, judge, lost_redundancy
from valkey_bootstrap.reconcile.rules.convergence import HealthReport, check_converged, met_at_loopback, summarize
from valkey_bootstrap.reconcile.rules.serving import changing_hands, unserved
from valkey_bootstrap.reconcile.rules.topology import is_at
from valkey_bootstrap.reconcile.rules.views import NodeView, Peer, View, Views, responding_servers


@dataclass(frozen=True, slots=True)
class ClusterHealthChecker:
    """See `HealthChecker`. `announced` has the address to which clients should be sent for a node, if known."""

    nodes: Sequence[Node]
    announced: Mapping[str, Address]

    async def poll(self, name: str, client: NodeClient) -> View:
        return await poll_cluster_node(name, client)

    def agree(self, views: Views) -> HealthReport:
        return check_converged(views, self.announced)

    def judge(self, views: Views, refusals: Mapping[str, str], before: Views | None) -> HealthReport:
        announced = {**met_at_loopback(responding_servers(views)), **self.announced}
        return judge(views, announced, refusals, before)

    def summarize(self, agreement: HealthReport, total: int) -> str:
        return summarize(agreement, total)

    def gaps(self, views: Views, agreement: HealthReport) -> tuple[RedundancyGap, ...]:
        return lost_redundancy(views, agreement)

    def unserved(self, views: Views, refusals: Mapping[str, str], before: Views | None = None) -> str:
        return unserved(views, refusals, before)

    def parts(self, views: Views) -> Mapping[str, RoleInfo]:
        answering = responding_servers(views)
        lines = {name: view.myself for name, view in answering.items()}
        names_by_id = {view.id: name for name, view in answering.items()}
        for node in self.nodes:
            if node.name in answering:
                continue
            peer = _known_by_others(node, answering)
            if peer is not None:
                lines[node.name] = peer
                names_by_id.setdefault(peer.id, node.name)
        return {name: _part(peer, names_by_id) for name, peer in lines.items()}

    def is_changing(self, views: Views) -> bool:
        agreement = self.agree(views)
        only_about_slots = agreement.of(*SLOTS_MOVE) and agreement.only("hidden", *SLOTS_MOVE)
        return bool(only_about_slots or changing_hands(responding_servers(views)))


def _part(peer: Peer, names_by_id: Mapping[str, str]) -> RoleInfo:
    primary = None
    if peer.primary:
        primary = names_by_id.get(peer.primary, short_id(peer.primary))
    return RoleInfo(peer.id, peer.role, peer.slots, primary)


def _known_by_others(node: Node, nodes: dict[str, NodeView]) -> Peer | None:
    """Return what another node reports about an unresponsive node."""
    lines = (peer for view in nodes.values() for peer in view.peers.values())
    return next((peer for peer in lines if is_at(peer, node.addresses)), None)
