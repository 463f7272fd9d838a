"""Discovers all nodes of an external cluster, starting from the addresses of some of them."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from valkey_bootstrap import concurrency
from valkey_bootstrap.operations.lookup.discover_sentinel import find_sentinel_seeds
from valkey_bootstrap.planning.addressing import Address, NodeAddresses
from valkey_bootstrap.planning.field_values import looks_like_ipv4
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.slots import SlotRange
from valkey_bootstrap.planning.spec_fields import BUS_OFFSET
from valkey_bootstrap.reconcile.connections.all_nodes import open_clients
from valkey_bootstrap.reconcile.connections.base import Unreachable
from valkey_bootstrap.reconcile.connections.membership import Membership, mismatched_addresses
from valkey_bootstrap.reconcile.connections.urls import CERTIFICATE_HINT
from valkey_bootstrap.reconcile.deployment import Access, Deployment, external_deployment
from valkey_bootstrap.reconcile.rules.failure_causes import FailureCause, client_certificate_hint
from valkey_bootstrap.reconcile.rules.views import (
    NodeView,
    Peer,
    PollFailure,
    PollFailureCode,
    View,
    Views,
    responding_servers,
)
from valkey_bootstrap.runtimes.port_probes import lookup_ips


class _ErrorAdvice(NamedTuple):
    """The code and the hint of an error."""

    code: str
    hint: str


_ADVICE: Mapping[str, _ErrorAdvice] = {
    # Keyed by the `PollFailure.code` of a node that could not be queried.
    "login": _ErrorAdvice(code="login-failed", hint="pass the password with --password-file"),
    "certificate": _ErrorAdvice(code="certificate", hint=CERTIFICATE_HINT),
    "tls": _ErrorAdvice(code="tls", hint="omit --tls, or use the server's TLS port"),
    "unreachable": _ErrorAdvice(
        code="unreachable", hint="use an address that a running node listens on (see its `bind` setting)"
    ),
}

_SERVER_FAULTS: frozenset[PollFailureCode] = frozenset({"forbidden", "protected", "full", "certificate"})
"""The server-side reasons why a running server does not respond as a cluster node."""


def bus_port_hint(seed: Address, cause: FailureCause) -> str:
    """Return a hint if the port is probably a cluster bus port, which resets client connections, otherwise ""."""
    if cause != "reset" or seed.port <= BUS_OFFSET:
        return ""
    port = seed.port - BUS_OFFSET
    return (
        f"{seed.port} may be a cluster bus port, which is not for clients; use the node's data port: {seed.host}:{port}"
    )


async def discover(seeds: Sequence[Address], access: Access, *, every_seed: bool = False) -> Deployment:
    """Return the deployment of the cluster that the seed nodes belong to. Raises `Unreachable` if none responds.

    Nodes are named by their addresses, and the deployment by that of the first responding seed. Primaries come first.

    `every_seed` includes seeds that are unresponsive, are not in cluster mode, or share a node id with another seed. It
    also suppresses the error for a fault that all servers share, which is left for the doctor to explain. And if no
    seed is a cluster node but one is a Sentinel, it makes the result a `SentinelSeeds`.
    """
    async with open_clients(access.connect, {str(seed): seed for seed in seeds}) as clients:
        views = await clients.poll()
    nodes = responding_servers(views)
    if not nodes and every_seed and any(map(_may_be_sentinel, views.values())):
        sentinels = await find_sentinel_seeds(seeds, access)
        if sentinels is not None:
            return sentinels
    if not nodes and not (every_seed and _has_server_faults(views)):
        error = _unreachable_error(views, seeds, access)
        if every_seed:
            error.cli_hint += _hint_for_sentinels(views)
        raise error
    discovered: dict[str, _DiscoveredNode] = {}
    _add_members(discovered, nodes, tls=access.credentials.tls)
    member_views = await _poll_other_members(discovered, views, _restrict_to_members(access, discovered, seeds))
    access = _restrict_to_members(access, discovered, seeds)  # that poll may have discovered more nodes
    if nodes and len(responding_servers(member_views)) < len(member_views):
        first_seed = Address.parse(next(iter(nodes)))
        await _retry_on_host(first_seed.host, discovered, member_views, access)
    addresses_before_renaming = {member.address for member in discovered.values()}
    if any(map(_has_host_name, seeds)):
        await _use_host_names(discovered, responding_servers({**views, **member_views}), access)

    ordered = sorted(discovered.values(), key=lambda member: (member.is_replica, member.slots, str(member.address)))
    locations = [_ServerLocation(member.address, member.reported_host, member.bus_port) for member in ordered]
    if every_seed:
        listed = addresses_before_renaming | {member.address for member in ordered}
        locations += [_ServerLocation(seed, "", seed.port + BUS_OFFSET) for seed in seeds if seed not in listed]
    members = [await _make_node(index, location) for index, location in enumerate(locations)]
    # Use the address of a responding node as the name, so that commands in hints can reach the cluster.
    name = next(iter(nodes), str(seeds[0]))
    deployment = external_deployment(name, access, tuple(members))
    seed_nodes = {seed: str(discovered[view.id].address) for seed, view in nodes.items() if view.id in discovered}
    return replace(deployment, seeds=seed_nodes, mismatched=mismatched_addresses(member_views))


def _restrict_to_members(access: Access, node_ids: Collection[str], seeds: Sequence[Address]) -> Access:
    if not node_ids:
        return access
    return replace(access, membership=Membership(frozenset(node_ids), trusted=frozenset(seeds)))


def _may_be_sentinel(view: View) -> bool:
    """Return whether the node could be a Sentinel, which may reject the credentials of its servers."""
    return isinstance(view, NodeView) or view.code == "login"


def _hint_for_sentinels(views: Views) -> str:
    """Return a suffix for the doctor's hint. A node that cannot be queried could be a Sentinel."""
    codes = {view.code for view in views.values() if isinstance(view, PollFailure)}
    if "login" in codes:
        return "; a Sentinel's password may differ from the server password"
    if "no-answer" in codes:
        return (
            "; a Sentinel stalls like this if its log shows `Failed to resolve hostname`: start the container with that"
            " name, and give all nodes fixed IP addresses"
        )
    return ""


def _has_host_name(address: Address) -> bool:
    """Return whether the host is a host name other than `localhost`, rather than an IP address."""
    is_ipv6 = ":" in address.host
    return not (address.loopback or is_ipv6 or looks_like_ipv4(address.host))


async def _poll_other_members(discovered: dict[str, _DiscoveredNode], seed_views: Views, access: Access) -> Views:
    """Poll the live members other than the seeds, add the nodes they know to `discovered`, and return their views.

    A seed may have forgotten a live node that other nodes still know. If that node were omitted, its slots would appear
    to have no owner.
    """
    alive = {str(member.address): member.address for member in discovered.values() if member.alive}
    unpolled = {name: address for name, address in alive.items() if name not in seed_views}
    async with open_clients(access.connect, unpolled) as clients:
        views = await clients.poll()
    _add_members(discovered, responding_servers(views), tls=access.credentials.tls, only_alive=True)
    return views


async def _use_host_names(
    discovered: dict[str, _DiscoveredNode], nodes: Mapping[str, NodeView], access: Access
) -> None:
    """Address nodes by their announced host names, if these resolve to them. Used when the user passes host names.

    This includes the seeds, since a seed's name may reach a different node each time, like a Kubernetes Service.
    """
    names = {peer.id: peer.hostname for view in nodes.values() for peer in view.peers.values() if peer.hostname}

    async def rename(node_id: str) -> None:
        current = discovered[node_id].address
        named = Address(names[node_id], current.port)
        if named != current and current.host not in await lookup_ips(named.host):
            async with open_clients(access.connect, {node_id: named}) as clients:
                responding = responding_servers(await clients.poll())
                if [view.id for view in responding.values()] != [node_id]:
                    return
        discovered[node_id] = discovered[node_id]._replace(address=named)

    await concurrency.run_per_node(names.keys() & discovered.keys(), rename)


async def _retry_on_host(host: str, discovered: dict[str, _DiscoveredNode], views: Views, access: Access) -> None:
    """Retry unreachable nodes on the host of a node that responds.

    Nodes may announce addresses that work only for other clients (`cluster-announce-client-ipv4`), or only inside a
    container network. A server is accepted if its node id matches.
    """
    expected_ids = {
        str(Address(host, member.address.port)): node_id
        for node_id, member in discovered.items()
        if isinstance(views.get(str(member.address)), PollFailure)
    }
    async with open_clients(access.connect, {name: Address.parse(name) for name in expected_ids}) as clients:
        for name, view in responding_servers(await clients.poll()).items():
            if view.id == expected_ids[name]:
                discovered[view.id] = discovered[view.id]._replace(address=Address.parse(name))


def _has_server_faults(views: Views) -> bool:
    """Return whether a server is running at any seed, but a server-side fault keeps it from responding as a node."""
    return any(isinstance(view, NodeView) or view.code in _SERVER_FAULTS for view in views.values())


def _unreachable_error(views: Views, seeds: Sequence[Address], access: Access) -> Unreachable:
    """Return the error for when no seed responds as a cluster node. It includes the reason for each seed."""
    reasons = {
        name: view.reason if isinstance(view, PollFailure) else "is not in cluster mode" for name, view in views.items()
    }
    name, reason = next(iter(reasons.items()))
    codes = {view.code for view in views.values() if isinstance(view, PollFailure)}
    code, hint = next((advice for kind, advice in _ADVICE.items() if kind in codes), _ADVICE["unreachable"])
    causes: list[FailureCause] = [view.cause if isinstance(view, PollFailure) else "other" for view in views.values()]
    if code == "unreachable" and access.credentials.tls:
        hint = client_certificate_hint(*causes) or hint
    elif code == "unreachable":
        hint += "; if the cluster uses TLS, add --tls"
    if not codes:
        code = "no-cluster-mode"
    if _has_server_faults(views) and codes.isdisjoint(_ADVICE):
        doctor = shlex.join(["valkey-bootstrap", "doctor", *map(str, seeds), *access.credentials.flags])
        hint = f"see how to repair it: `{doctor}`"
    message = "none of the specified servers responds as a cluster node"
    if len(reasons) == 1:
        message = f"{name} {reason}"
    return Unreachable(
        message,
        code=code,
        nodes=reasons,
        hint="; or ".join(filter(None, (hint, bus_port_hint(seeds[0], causes[0])))),
        cause=causes[0],
    )


class _DiscoveredNode(NamedTuple):
    """A node of the cluster, as the node itself or another node describes it in CLUSTER NODES."""

    address: Address
    reported_host: str
    bus_port: int
    alive: bool
    is_replica: bool
    slots: tuple[SlotRange, ...]


class _ServerLocation(NamedTuple):
    """Where a server listens. `reported_host` is "" for a seed that no node knows."""

    address: Address
    reported_host: str
    bus_port: int


def _add_members(
    discovered: dict[str, _DiscoveredNode], nodes: Mapping[str, NodeView], *, tls: bool, only_alive: bool = False
) -> None:
    """Add every node that `nodes` know to `discovered`, keyed by id. A node's report about itself takes precedence.

    With `tls`, announced host names are used, since certificates may be valid only for these.
    """
    for name, view in nodes.items():
        for peer in view.peers.values():
            if peer.handshake or "noaddr" in peer.flags or (only_alive and peer.faults):
                continue
            if peer.id == view.id:
                # A node learns its address from other nodes, so its own line may lack it. It responded at `name`.
                discovered[peer.id] = _node_from_peer(Address.parse(name), peer)
            elif peer.id not in discovered:
                address = peer.address
                if tls and peer.hostname:
                    address = Address(peer.hostname, peer.address.port)
                discovered[peer.id] = _node_from_peer(address, peer)


def _node_from_peer(address: Address, peer: Peer) -> _DiscoveredNode:
    return _DiscoveredNode(
        address=address,
        reported_host=peer.address.host,
        bus_port=peer.bus_port or address.port + BUS_OFFSET,
        alive=not peer.faults,
        is_replica=peer.role == "replica",
        slots=peer.slots,
    )


async def _make_node(index: int, location: _ServerLocation) -> Node:
    address = location.address
    meet = Address(await _resolve_peer_ip(address.host, location.reported_host), address.port)
    return Node(str(address), index, meet.host, "", NodeAddresses(address, address, address, meet, location.bus_port))


async def _resolve_peer_ip(host: str, reported: str) -> str:
    """Return the IP address at which other nodes reach a host.

    If the host resolves to several addresses, or to a loopback address, the one that the nodes report is preferred. An
    unresolvable host is returned unchanged: other code then reports the server as unresponsive.
    """
    if host == reported:
        return host
    ips = await lookup_ips(host)
    if not ips:
        return host
    if reported in ips or (reported and Address(ips[0], 0).loopback):
        return reported
    return ips[0]
