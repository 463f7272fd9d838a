"""Decides whether servers may form or join a cluster, and reports the problems of all nodes together."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.server_versions import OLDEST, can_share_a_bus
from valkey_bootstrap.planning.slots import expand, format_ranges, is_partition, merge
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.rules.convergence import FORBIDDEN_STATE, HealthReport, check_converged, same_numbers
from valkey_bootstrap.reconcile.rules.placeholder_primary import PLACEHOLDER
from valkey_bootstrap.reconcile.rules.shards import regrouped
from valkey_bootstrap.reconcile.rules.views import (
    HIDDEN,
    NodeView,
    Peer,
    PollFailure,
    PollFailureCode,
    Views,
    responding_servers,
)

RejectionKind = Literal[
    "unreachable", "login", "protected", "mode", "version", "copy", "twice", "loopback", "port", "keys", "functions",
    "slots", "peers", "shard", "clash",
]  # fmt: skip
"""The first three are `PollFailureCode`s. Every other poll failure maps to one of them."""


@dataclass(frozen=True, slots=True)
class Rejection:
    """One reason why a server cannot become a node of the cluster."""

    node: str
    kind: RejectionKind
    text: str


def admit(plan: Plan, views: Views, *, managed: bool, by_shards: bool = False) -> tuple[Rejection, ...]:
    """Return every reason why these servers cannot form the planned cluster. An empty result admits them.

    The servers are also admitted if they already form a cluster of the planned size or a degraded cluster, or if an
    earlier attempt to form this plan on them was interrupted.

    On `managed` servers, which this tool started, keys on an existing member count as the cluster's own data.

    `by_shards` means that the user specified the shards. An existing cluster must then match them, and empty servers
    may join it.
    """
    faults = [*_unusable(views), *_twice(views)]
    if by_shards:
        faults += (Rejection(name, "shard", text) for name, text in regrouped(plan, views))
    if not managed:
        hidden = [name for name, view in responding_servers(views).items() if view.state == HIDDEN]
        faults += (Rejection(name, "login", FORBIDDEN_STATE) for name in hidden)
    agreement = check_converged(views)
    if not faults and _has_planned_numbers(agreement, plan):
        return ()
    faults += at_loopback(plan.nodes, plan.nodes)
    faults += _clashing(responding_servers(views), views)
    if not managed and not agreement.of("identity"):
        faults += behind_other_ports(plan.nodes, views)
    usable = responding_servers(views)
    may_continue = (by_shards or not _is_whole(agreement)) and one_cluster(views, growing=by_shards)
    for node in plan.nodes:
        if node.name in usable:
            is_member = may_continue and not usable[node.name].blank
            faults += _not_empty(node, views, managed=managed or is_member)
            faults += _foreign_peers(node, plan.nodes, views, managed=managed)
    return tuple(faults)


def _has_planned_numbers(agreement: HealthReport, plan: Plan) -> bool:
    """Return whether the servers already form a cluster with the planned numbers of primaries and replicas."""
    if not agreement.layout or agreement.of("unknown", "stranger", "coverage"):
        return False
    return same_numbers(agreement.layout, plan.layout)


def _is_whole(agreement: HealthReport) -> bool:
    """Return whether the servers form a healthy cluster in which every primary has slots."""
    if not agreement.layout or not agreement.only("hidden"):
        return False
    return all(shard.slots for shard in agreement.layout.shards)


def one_cluster(views: Views, *, growing: bool = False) -> bool:
    """Return whether these servers were in one cluster. Unless `growing`, each empty one must replace a lost node."""
    ids = {view.id for view in responding_servers(views).values()}
    used = {view.id: view for view in responding_servers(views).values() if not view.blank or view.keys}
    known = {peer.id for view in used.values() for peer in view.peers.values() if not peer.handshake}
    joined = any(used.keys() <= view.peers.keys() for view in used.values())
    if growing:
        return joined and (len(used) > 1 or any(is_partition(view.myself.slots) for view in used.values()))
    return joined and len(used) > 1 and len(ids - known) <= len(known - ids)


def at_loopback(servers: Sequence[PlannedNode], nodes: Sequence[PlannedNode]) -> Iterator[Rejection]:
    """Find servers with a loopback address in a cluster that has nodes on other machines.

    A node on another machine would meet itself, tell clients that it is at 127.0.0.1, and send keys to itself.
    """
    if any(node.addresses.meet.host and not node.addresses.meet.loopback for node in nodes):
        for server in servers:
            if server.addresses.meet.loopback:
                host = server.addresses.meet.host
                yield Rejection(server.name, "loopback", f"is at {host}, which leads other machines to themselves")


def behind_other_ports(servers: Sequence[PlannedNode], views: Views) -> Iterator[Rejection]:
    """Find servers that announce a port other than the specified one, such as containers with published ports.

    Other nodes and clients connect to the announced port. `is_misrouted` checks whether it is forwarded to the server.
    A single-node cluster is exempt.
    """
    nodes = responding_servers(views)
    if len(views) <= 1:
        return
    for server in servers:
        if server.name not in nodes:
            continue
        port = nodes[server.name].myself.address.port
        if port != server.addresses.meet.port:
            yield Rejection(
                server.name, "port", f"sends other nodes and clients to port {port}, which does not lead to it"
            )


def announced_places(server: PlannedNode, view: NodeView) -> set[Address]:
    """Return the addresses that other nodes and clients will use to reach a server."""
    own = view.myself
    hosts = {own.address.host or server.addresses.meet.host, own.hostname} - {""}
    return {Address(host, own.address.port) for host in hosts}


def leads_elsewhere(server: PlannedNode, view: NodeView, answers: Views) -> bool:
    """Return whether a server's announced port fails to reach it. `probes` are polls of its `announced_endpoints`."""
    places = announced_places(server, view)
    ids = {answer.id for answer in responding_servers({str(place): answers[str(place)] for place in places}).values()}

    # Case 1: a server responds. It has to be this one.
    if ids:
        return view.id not in ids

    # Case 2: nothing responds. That counts only on the specified host: another host may be meant for other machines.
    given = (server.addresses.meet, server.addresses.control)
    return any(place.host == own.host or (place.loopback and own.loopback) for place in places for own in given)


def unfit(
    newcomers: Sequence[PlannedNode], views: Views, *, functions: Collection[str], members: Collection[str]
) -> tuple[Rejection, ...]:
    """Return every reason why these servers cannot join a running cluster. An empty result admits them.

    A server may already have the cluster's `functions` and know the ids of its `members`, because an earlier attempt to
    add it may have been interrupted.
    """
    names = {node.name for node in newcomers}
    new_views = {name: view for name, view in views.items() if name in names}
    new_nodes = responding_servers(new_views)
    new_ids = {view.id for view in new_nodes.values()}
    faults = [*_unusable(new_views), *_twice(views), *_clashing(new_nodes, views)]
    for name, view in new_nodes.items():
        if view.id in members:
            # This is an existing member under another address, which `_check_duplicates` reports.
            continue
        if view.keys:
            faults.append(_holds_keys(name, view))
        if view.myself.slots:
            faults.append(Rejection(name, "slots", f"owns slots {format_ranges(view.myself.slots)}"))
        foreign = [library for library in view.functions if library not in functions]
        if foreign:
            faults.append(Rejection(name, "functions", f"has function libraries: {listing(foreign)}"))
        known = [peer for peer in view.peers.values() if peer.id not in {view.id, *members} and not peer.handshake]
        if any(peer.id not in new_ids for peer in known):
            faults.append(_in_other_cluster(name, known))
    return tuple(faults)


_SILENT_KINDS: Mapping[PollFailureCode, RejectionKind] = {
    "login": "login",
    "forbidden": "login",
    "protected": "protected",
}


def _unusable(views: Views) -> Iterator[Rejection]:
    for name, view in views.items():
        if isinstance(view, PollFailure):
            yield Rejection(name, _SILENT_KINDS.get(view.code, "unreachable"), view.reason)
            continue
        if not view.cluster_mode:
            yield Rejection(name, "mode", "is not in cluster mode")
        if view.version < OLDEST:
            yield Rejection(name, "version", f"runs {view.server}, but needs {OLDEST[0]}.{OLDEST[1]} or newer")


def _clashing(names: Collection[str], views: Views) -> Iterator[Rejection]:
    """Find the named servers whose cluster bus is incompatible with that of another server."""
    nodes = responding_servers(views)
    kinds = {view.server: view for view in nodes.values()}
    for name in names:
        foes = [server for server, other in kinds.items() if not can_share_a_bus(nodes[name], other)]
        if foes:
            yield Rejection(name, "clash", f"runs {nodes[name].server}, which cannot be in one cluster with {foes[0]}")


def _twice(views: Views) -> Iterator[Rejection]:
    nodes = responding_servers(views)
    first_with_id: dict[str, str] = {}
    for name, view in nodes.items():
        other = first_with_id.setdefault(view.id, name)
        if other == name:
            continue
        if view.run_id == nodes[other].run_id:
            yield Rejection(name, "twice", f"is the same server as {other} (node id {view.id[:8]})")
        else:
            yield Rejection(name, "copy", f"has the same node id as {other}, since its `nodes.conf` is a copy")


def _not_empty(node: PlannedNode, views: Views, *, managed: bool) -> Iterator[Rejection]:
    view = responding_servers(views)[node.name]
    if view.keys and (not managed or view.blank or PLACEHOLDER in view.peers):
        yield _holds_keys(node.name, view)
    if managed:
        return
    if view.functions:
        yield Rejection(node.name, "functions", f"has function libraries: {listing(view.functions)}")
    foreign = expand(view.myself.slots) - expand(node.slots)
    if foreign:
        yield Rejection(node.name, "slots", f"already owns slots {format_ranges(merge(foreign))}")


def _foreign_peers(
    node: PlannedNode, target: Sequence[PlannedNode], views: Views, *, managed: bool
) -> Iterator[Rejection]:
    nodes = responding_servers(views)
    expected_ids = {view.id for view in nodes.values()} | {PLACEHOLDER}
    ports = {each.addresses.meet.port for each in target}
    # A peer at one of these ports is most likely a planned node that did not respond, which is reported separately.
    unseen = {each.addresses.meet.port for each in target if each.name not in nodes}

    def lost(peer: Peer) -> bool:
        # Whether the peer is a planned node under the id that it had before it lost its data. Among external servers
        # the peer must also be dead: a live one at a planned port may belong to another cluster.
        return (managed and peer.address.port in ports) or bool(peer.faults and peer.address.port in {*ports, 0})

    peers = [peer for peer in nodes[node.name].peers.values() if peer.id not in expected_ids]
    strangers = [peer for peer in peers if not (peer.handshake or lost(peer) or peer.address.port in unseen)]
    if strangers:
        yield _in_other_cluster(node.name, strangers)


def _holds_keys(name: str, view: NodeView) -> Rejection:
    where = ", ".join(f"{plural(count, 'key')} in {database}" for database, count in sorted(view.keys.items()))
    return Rejection(name, "keys", f"holds {where}")


def _in_other_cluster(name: str, peers: Sequence[Peer]) -> Rejection:
    shown = [f"{peer.id[:8]} at {peer.address}" for peer in peers]
    return Rejection(name, "peers", f"already belongs to a cluster with {listing(shown, 3)}")
