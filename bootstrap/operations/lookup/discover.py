"""Finds all nodes of a cluster that this tool did not create, from the addresses of some of its nodes."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from valkey_bootstrap import concurrency
from valkey_bootstrap.operations.lookup.host_names import addresses_of
from valkey_bootstrap.planning.addressing import Address, NodeAddresses
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.spec import BUS_OFFSET, looks_like_an_address
from valkey_bootstrap.reconcile.clients import open_clients
from valkey_bootstrap.reconcile.deployment import Access, Deployment, deployment_of_others
from valkey_bootstrap.reconcile.nodes import Unreachable
from valkey_bootstrap.reconcile.rules.views import NodeView, Silent, SilentCode, Views, answering_nodes

_ADVICE: Mapping[str, tuple[str, str]] = {
    # `Silent.code` of a node that could not be asked -> the code and the hint of the error.
    "login": ("login-failed", "give the password with --password-file"),
    "certificate": (
        "certificate",
        "give the certificate of its authority with --tls-ca FILE, and connect to an address that it is valid for",
    ),
    "tls": ("tls", "leave out --tls, or give the server's TLS port"),
    "unreachable": (
        "unreachable",
        "give an address at which a running node listens (see its `bind` setting); if the cluster uses TLS, add --tls",
    ),
}

_SERVER_FAULTS: frozenset[SilentCode] = frozenset({"forbidden", "protected", "full", "certificate"})
"""Why a server that runs does not answer as a node, if the cause is on its side."""


def bus_port_hint(seed: Address, reason: str) -> str:
    """Return a hint if the port is probably a cluster bus port, which resets client connections, otherwise ""."""
    if "reset by peer" not in reason or seed.port <= BUS_OFFSET:
        return ""
    port = seed.port - BUS_OFFSET
    return (
        f"{seed.port} may be a bus port, which is only for other nodes; give the node's data port: {seed.host}:{port}"
    )


async def discover(seeds: Sequence[Address], access: Access, *, every_seed: bool = False) -> Deployment:
    """Return the deployment of the cluster that the seed nodes belong to. Raises `Unreachable` if none answers.

    Its nodes are named by their addresses, and it by that of the first seed that answers. Primaries come first.

    `every_seed` includes seeds that do not answer, are not in cluster mode, or have the same node id as another seed.
    Then a fault that all servers have is no error either: the doctor explains it.
    """
    async with open_clients(access.connect, {str(seed): seed for seed in seeds}) as clients:
        views = await clients.poll()
    nodes = answering_nodes(views)
    if not nodes and not (every_seed and _have_faults(views)):
        raise _unreachable(views, seeds, access)
    found: dict[str, _Found] = {}
    tls = access.credentials.tls
    _add_members(found, nodes, tls=tls)
    # A seed may have forgotten a living node that other nodes know. If that node were left out, its slots would seem to
    # have no owner.
    unasked = {str(each.address): each.address for each in found.values() if each.alive}
    async with open_clients(access.connect, {name: unasked[name] for name in unasked if name not in views}) as clients:
        answers = await clients.poll()
    _add_members(found, answering_nodes(answers), tls=tls, only_alive=True)
    if nodes and len(answering_nodes(answers)) < len(answers):
        await _look_beside(Address.parse(next(iter(nodes))).host, found, answers, access)
    taken = {each.address for each in found.values()}
    if any(not (seed.loopback or ":" in seed.host or looks_like_an_address(seed.host)) for seed in seeds):
        await _use_host_names(found, answering_nodes({**views, **answers}), access)
    ordered = sorted(found.values(), key=lambda each: (*each.rank, str(each.address)))
    where = [(each.address, each.reported_host, each.bus_port) for each in ordered]
    if every_seed:
        taken |= {address for address, *_ in where}
        where += [(seed, "", seed.port + BUS_OFFSET) for seed in seeds if seed not in taken]
    members = [await _node(index, *each) for index, each in enumerate(where)]
    # The name is the address of a node that answers, so that hints with this name lead to the cluster.
    deployment = deployment_of_others(next(iter(nodes), str(seeds[0])), access, tuple(members))
    answered = {seed: str(found[view.id].address) for seed, view in nodes.items() if view.id in found}
    return replace(deployment, seeds=answered)


async def _use_host_names(found: dict[str, _Found], nodes: Mapping[str, NodeView], access: Access) -> None:
    """Call nodes by the host names that they announce, if these lead to them. This is for users who give host names.

    That includes the seeds: a given name may lead to another node each time, as a Service in Kubernetes does.
    """
    names = {peer.id: peer.hostname for view in nodes.values() for peer in view.peers.values() if peer.hostname}

    async def rename(node_id: str) -> None:
        before = found[node_id].address
        named = Address(names[node_id], before.port)
        if named != before and before.host not in await addresses_of(named.host):
            async with open_clients(access.connect, {node_id: named}) as clients:
                if [view.id for view in answering_nodes(await clients.poll()).values()] != [node_id]:
                    return
        found[node_id] = found[node_id]._replace(address=named)

    await concurrency.run_per_node(names.keys() & found.keys(), rename)


async def _look_beside(host: str, found: dict[str, _Found], answers: Views, access: Access) -> None:
    """Look for nodes that could not be reached at the host of one that answers.

    Nodes may announce addresses that work only for other clients (`cluster-announce-client-ipv4`), or only in a network
    of containers. A server counts if it has the right node id.
    """
    lost = {str(Address(host, each.address.port)): node_id for node_id, each in found.items()
            if isinstance(answers.get(str(each.address)), Silent)}  # fmt: skip
    async with open_clients(access.connect, {name: Address.parse(name) for name in lost}) as clients:
        for name, view in answering_nodes(await clients.poll()).items():
            if view.id == lost[name]:
                found[view.id] = found[view.id]._replace(address=Address.parse(name))


def _have_faults(views: Views) -> bool:
    """Return whether servers run at some seeds, but do not answer as nodes because of a fault on their side."""
    return any(isinstance(view, NodeView) or view.code in _SERVER_FAULTS for view in views.values())


def _unreachable(views: Views, seeds: Sequence[Address], access: Access) -> Unreachable:
    """Return the error for seeds of which none answers as a cluster node. It gives the reason for each seed."""
    reasons = {
        name: view.reason if isinstance(view, Silent) else "is not in cluster mode" for name, view in views.items()
    }
    name, reason = next(iter(reasons.items()))
    codes = {view.code for view in views.values() if isinstance(view, Silent)}
    code, hint = next((found for kind, found in _ADVICE.items() if kind in codes), _ADVICE["unreachable"])
    if not codes:
        code = "no-cluster-mode"
    if _have_faults(views) and codes.isdisjoint(_ADVICE):
        doctor = shlex.join(["valkey-bootstrap", "doctor", *map(str, seeds), *access.credentials.flags])
        hint = f"see how to repair it: `{doctor}`"
    return Unreachable(
        f"{name} {reason}" if len(reasons) == 1 else "none of the given servers answers as a node of a cluster",
        code=code,
        nodes=reasons,
        hint="; or ".join(filter(None, (hint, bus_port_hint(seeds[0], reason)))),
    )


class _Found(NamedTuple):
    """A node of the cluster, as the node itself or another node describes it in CLUSTER NODES."""

    address: Address
    reported_host: str
    bus_port: int
    alive: bool
    rank: tuple[bool, tuple[object, ...]]


def _add_members(
    found: dict[str, _Found], nodes: Mapping[str, NodeView], *, tls: bool, only_alive: bool = False
) -> None:
    """Add every node that these nodes know to `found`, by id. What a node reports about itself counts most.

    With `tls`, announced host names are used, since certificates may be valid only for these.
    """
    for name, view in nodes.items():
        for peer in view.peers.values():
            if peer.handshake or "noaddr" in peer.flags or (only_alive and peer.faults):
                continue
            # A node learns its own address from other nodes, so its own line may lack it. It answered at `name`.
            mine = peer.id == view.id
            other = Address(peer.hostname, peer.address.port) if tls and peer.hostname else peer.address
            address = Address.parse(name) if mine else other
            rank = (peer.role == "replica", peer.slots)
            if mine or peer.id not in found:
                bus_port = peer.bus_port or address.port + BUS_OFFSET
                found[peer.id] = _Found(address, peer.address.host, bus_port, not peer.faults, rank)


async def _node(index: int, address: Address, reported_host: str, bus_port: int) -> Node:
    meet = Address(await _resolve(address.host, reported_host), address.port)
    return Node(str(address), index, meet.host, "", NodeAddresses(address, address, address, meet, bus_port))


async def _resolve(host: str, reported: str) -> str:
    """Return the IP address of a host at which other nodes reach it.

    If the host has several addresses, or only one of this machine (loopback), the one that the nodes report is
    preferred. If the host cannot be resolved, return it as it is: the server does not answer, which other code reports.
    """
    ips = [] if host == reported else await addresses_of(host)
    if not ips:
        return host
    return reported if reported in ips or (reported and Address(ips[0], 0).loopback) else ips[0]
