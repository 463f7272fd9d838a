"""Verifies that an address which an external cluster announces reaches one of its nodes.

Behind shifted ports or a tunnel, an announced address may belong to an unrelated server. Every new connection therefore
compares node ids before its first command. For managed clusters, see `server_identity`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.connections.base import Connect, NodeClient, NotAMember, Query, Reply, ServerError
from valkey_bootstrap.reconcile.rules.failure_causes import FailureCause
from valkey_bootstrap.reconcile.rules.views import PollFailure, Views, parse_nodes


@dataclass(frozen=True, slots=True)
class Membership:
    """Identifies the servers of an external cluster.

    Args:
        node_ids: the nodes that were known when the cluster was discovered.
        trusted: the addresses that the user passed. Any server may respond there.
    """

    node_ids: frozenset[str]
    trusted: frozenset[Address]

    def trusting(self, addresses: Iterable[Address]) -> Membership:
        return replace(self, trusted=self.trusted.union(addresses))

    async def connect(self, connect_unverified: Connect, address: Address) -> NodeClient:
        """Return a client that raises `NotAMember` if it reaches a server outside the cluster."""
        client = await connect_unverified(address)
        if address not in self.trusted:
            client.verify_member = partial(self._verify, address)
        return client

    async def _verify(self, address: Address, query: Query) -> None:
        # `CLUSTER NODES` would be enough, but its reply grows with the cluster.
        node_id = await query(("CLUSTER", "MYID"))
        if str(node_id) not in self.node_ids:
            self.require_member(address, node_id, await query(("CLUSTER", "NODES")))

    def require_member(self, address: Address, node_id: Reply, nodes: Reply) -> None:
        """Raise `NotAMember` if the replies to `CLUSTER MYID` and `CLUSTER NODES` come from another server."""
        errors = [reply for reply in (node_id, nodes) if isinstance(reply, ServerError)]

        # Case 1: it cannot be a node.
        if any("cluster support disabled" in error.text for error in errors):
            raise _mismatch_error(address, "a server without cluster mode", cause="no-cluster-mode")

        # Case 2: it does not identify itself. The commands are forbidden or renamed, or it is busy.
        if errors == [node_id, nodes]:
            return

        # Case 3: it is a known node, or works with one because it has joined since the discovery.
        if not self.node_ids.isdisjoint(_working_node_ids(nodes)):
            return

        # Case 4: it belongs to another cluster, or to none.
        raise _mismatch_error(address, "a server with an unknown node ID")


def mismatched_addresses(views: Views) -> tuple[Address, ...]:
    """Return the addresses that reached a server outside the cluster. `views` are keyed by address."""
    return tuple(Address.parse(name) for name, view in views.items() if isinstance(view, PollFailure) and view.mismatch)


def _mismatch_error(address: Address, server: str, *, cause: FailureCause = "other") -> NotAMember:
    hint = "publish each node at the address that it announces, or correct its `cluster-announce-*` settings"
    return NotAMember(f"{address} is announced by the cluster, but reaches {server}", hint=hint, cause=cause)


def _working_node_ids(nodes: Reply) -> list[str]:
    try:
        return [peer.id for peer in parse_nodes(str(nodes)).values() if not peer.faults]
    except ValueError:
        return []
