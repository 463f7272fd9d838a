"""Measures how far a cluster has converged, to distinguish slow progress from a stall."""

from __future__ import annotations

from typing import NamedTuple

from valkey_bootstrap.reconcile.rules.views import Views, responding_servers


class ConvergenceProgress(NamedTuple):
    """Sums over all nodes. Each one grows while a cluster forms, and has an upper bound."""

    responding: int = 0
    known_peers: int = 0  # whose handshake is complete
    bus_links: int = 0
    known_roles: int = 0  # peers that are known to have slots, or to be replicas
    listed: int = 0  # in CLUSTER SLOTS
    replication_links: int = 0
    state_ok: int = 0

    def best_of(self, other: ConvergenceProgress) -> ConvergenceProgress:
        """Return the maximum of each field, so that a flapping link does not count as progress."""
        return ConvergenceProgress(*map(max, self, other))


def measure_convergence(views: Views) -> ConvergenceProgress:
    nodes = responding_servers(views).values()
    peers = [peer for view in nodes for peer in view.peers.values() if not peer.handshake]
    return ConvergenceProgress(
        responding=len(nodes),
        known_peers=len(peers),
        bus_links=sum(peer.connected for peer in peers),
        known_roles=sum(bool(peer.slots or peer.primary) for peer in peers),
        listed=sum(len(view.listed) for view in nodes),
        replication_links=sum(view.link == "up" for view in nodes),
        state_ok=sum(view.state == "ok" for view in nodes),
    )
