"""Builds the views of a cluster line by line, for states that the simulation's gossip skips.

Nodes are named "a" to "f". A role is the slots of a primary, or the name of a replica's primary.
"""

from dataclasses import replace

from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.layout import Shard, make_layout
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.slots import slot_ranges
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.rules.views import ClusterView, Peer, PollFailure, responding_servers

LOW, HIGH = ((pair,) for pair in slot_ranges(2))
EMPTY = ()

_SPEC = ClusterSpec(nodes=6, replicas=0, runtime="process")
NODES = {
    name: replace(node, name=name, slots=EMPTY, epoch=6 - node.index)
    for name, node in zip("abcdef", build_plan(_SPEC, Site.assumed(_SPEC)).nodes, strict=True)
}
"""The planned nodes. Their config epochs descend from 6 to 1."""


def planned(names):
    return [NODES[name] for name in names]


def node_id(name):
    return name * 40


def layout_of(**roles):
    return make_layout(
        Shard(name, slots, tuple(replica for replica, primary in roles.items() if primary == name))
        for name, slots in roles.items()
        if not isinstance(slots, str)
    )


def as_role(role):
    """Return the fields of a `Peer` that has this role."""
    if isinstance(role, str):
        return {"flags": frozenset({"slave"}), "primary": node_id(role), "slots": EMPTY}
    return {"flags": frozenset({"master"}), "primary": None, "slots": role}


class ClusterViews(dict):
    """The views of nodes that agree on these roles. Each method changes the views, and returns them.

    The argument `by` names the nodes whose views change, by default all that respond.
    """

    def __init__(self, **roles):
        peers = {}
        for name, role in roles.items():
            addresses = NODES[name].addresses
            epoch = NODES[role if isinstance(role, str) else name].epoch
            peer = Peer(node_id(name), addresses.meet, addresses.bus_port, connected=True, epoch=epoch, **as_role(role))
            peers[peer.id] = peer
        listed = {peer.id: peer.address for peer in peers.values() if peer.slots or peer.primary}
        for name, own in zip(roles, peers.values(), strict=True):
            view = ClusterView(own.id, "valkey", (9, 1, 0), state="ok", epoch=own.epoch, peers=peers, listed=listed)
            self[name] = replace(view, link="up" if own.primary else "", offset=1)

    def change(self, name, **fields):
        self[name] = replace(self[name], **fields)
        return self

    def show(self, name, *, by="", **fields):
        """Change the line of CLUSTER NODES about a node."""
        for observer in by or responding_servers(self):
            peers = dict(self[observer].peers)
            peer = replace(peers.pop(node_id(name)), **fields)
            self.change(observer, peers={**peers, peer.id: peer})
        return self

    def forget(self, name, *, by):
        for observer in by:
            self.change(
                observer, peers={key: peer for key, peer in self[observer].peers.items() if key != node_id(name)}
            )
        return self

    def handshake(self, name, *, by):
        """Show a node under a temporary id, as after CLUSTER MEET."""
        return self.show(name, by=by, id="1" * 40, flags=frozenset({"handshake"}), primary=None, slots=EMPTY)

    def lose(self, name, *, by="", flag="fail"):
        """Make a node unresponsive, and let the others flag it."""
        flags = self[name].myself.flags | {flag}
        self[name] = PollFailure("cannot be reached")
        return self.show(name, by=by, flags=flags)
