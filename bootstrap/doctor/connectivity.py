"""Chooses which node addresses to probe from which origins, and runs the probes."""

from __future__ import annotations

import ssl
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice

import anyio

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.doctor.evidence import PortKind, PortProbe
from valkey_bootstrap.planning.addressing import Address, NodeAddresses
from valkey_bootstrap.planning.spec_fields import BUS_OFFSET
from valkey_bootstrap.reconcile.rules.views import UNKNOWN_HOST, Views, responding_servers
from valkey_bootstrap.runtimes.base import ProbeOrigin, ProbeTransport

PROBE_TIMEOUT = 1.0
"""How long a port may take to respond, in seconds. A port on the same machine responds within a millisecond."""

MAX_CONCURRENT_PROBES = 64

MAX_SLOW_PROBES = 24
"""The maximum number of probes from slow origins. Each of them takes about a second."""

FULL_MESH_MAX_NODES = 16
"""Up to this many nodes, every node is probed from every other node. Larger clusters use `ORIGINS_PER_NODE`."""

ORIGINS_PER_NODE = 3
"""The number of origins from which each node of a larger cluster is probed."""


@dataclass(frozen=True, slots=True)
class ProbeTarget:
    """A node address that is announced to other nodes or to clients."""

    node: str
    port: PortKind
    address: Address
    for_nodes: bool  # False if it is announced to clients


def list_probe_targets(nodes: Mapping[str, NodeAddresses], views: Views) -> tuple[ProbeTarget, ...]:
    """Return every address that is announced to nodes or clients, without duplicates and in node order."""
    targets = list(_reported_targets(nodes, views))
    known = {target.node for target in targets}
    for name, addresses in nodes.items():
        # No node reports an address for this node yet. `CLUSTER MEET` will use the known address.
        if name not in known:
            targets += _data_and_bus_targets(name, addresses.meet, addresses.bus)
    targets += _client_targets(nodes, views)
    order = {name: index for index, name in enumerate(nodes)}
    return tuple(sorted(dict.fromkeys(targets), key=lambda target: order.get(target.node, len(order))))


def _reported_targets(nodes: Mapping[str, NodeAddresses], views: Views) -> Iterator[ProbeTarget]:
    """Yield the addresses at which the nodes know each other (CLUSTER NODES)."""
    responding = responding_servers(views)
    names = {view.id: name for name, view in responding.items()}
    names_by_address = {addresses.meet: name for name, addresses in nodes.items() if name == str(addresses.control)}
    # Identical CLUSTER NODES lines share one object across all views, so each is processed only once.
    peers = {id(peer): peer for view in responding.values() for peer in view.peers.values()}
    for peer in peers.values():
        # A node's id is unknown until the handshake completes. Until then its address serves as its name, in the
        # user's spelling if there is one: `localhost:7001`.
        name = names_by_address.get(peer.address, str(peer.address)) if peer.handshake else names.get(peer.id, "")
        if not name or not peer.address.host:
            continue
        if name in nodes and _is_client_address(peer.address, nodes[name]):
            yield from _data_and_bus_targets(name, nodes[name].meet, nodes[name].bus)
        else:
            bus = Address(peer.address.host, peer.bus_port or peer.address.port + BUS_OFFSET)
            yield from _data_and_bus_targets(name, peer.address, bus)


def _client_targets(nodes: Mapping[str, NodeAddresses], views: Views) -> Iterator[ProbeTarget]:
    """Yield the addresses to which the nodes redirect clients, without duplicates."""
    responding = responding_servers(views)
    names = {view.id: name for name, view in responding.items()}
    listed = dict.fromkeys(entry for view in responding.values() for entry in view.listed.items())
    for name, view in responding.items():
        if view.alone and name in nodes and view.id in view.listed and not view.listed[view.id].host:
            # Clients replace the empty host by the one that they connected to, but use the announced port.
            listed[view.id, Address(nodes[name].control.host, view.listed[view.id].port)] = None
    for node_id, address in listed:
        if node_id not in names or address.host in ("", UNKNOWN_HOST):
            continue
        # Addresses meant for remote clients need not be reachable from this machine.
        addresses = nodes.get(names[node_id])
        if not (addresses and addresses.outward):
            yield ProbeTarget(names[node_id], "data", address, for_nodes=False)


def _data_and_bus_targets(name: str, data: Address, bus: Address) -> tuple[ProbeTarget, ...]:
    return ProbeTarget(name, "data", data, for_nodes=True), ProbeTarget(name, "bus", bus, for_nodes=True)


def _is_client_address(address: Address, addresses: NodeAddresses) -> bool:
    """Return whether CLUSTER NODES shows the client address (`cluster-announce-client-ipv4`), not the internal one."""
    if addresses.outward is not None:
        return True
    return address == addresses.announced and address != addresses.meet


def choose_probes(
    targets: Sequence[ProbeTarget], origins: Sequence[ProbeOrigin], unlinked: Iterable[tuple[str, str]]
) -> Iterator[tuple[ProbeOrigin, ProbeTarget]]:
    """Choose which targets to probe from which origins.

    In an `unlinked` pair, the first node has no link to the second, does not know it, or reports it as failing. These
    pairs are probed even in large clusters. Slow origins probe only these pairs.
    """
    internal_origins = [origin for origin in origins if origin.among_servers and not origin.slow]
    suspects = set(unlinked)
    slow_probes = (
        (origin, target)
        for origin in origins
        for target in targets
        if origin.slow and target.for_nodes and (origin.node, target.node) in suspects
    )
    yield from islice(slow_probes, MAX_SLOW_PROBES)
    node_index = {name: index for index, name in enumerate(dict.fromkeys(target.node for target in targets))}
    # If every origin is in the servers' network, so are the clients. All origins then probe the client addresses.
    all_internal = all(origin.among_servers for origin in origins)
    for origin in origins:
        yield from ((origin, target) for target in targets if not target.for_nodes and not origin.among_servers)
    for index, origin in enumerate(internal_origins):
        for target in targets:
            if origin.node == target.node and len(node_index) > 1:
                continue
            # In a large cluster, the nodes form a ring, and each one probes only the next few.
            steps_ahead = (node_index[target.node] - index) % len(internal_origins)
            is_skipped = len(node_index) > FULL_MESH_MAX_NODES and steps_ahead > ORIGINS_PER_NODE
            if is_skipped and (origin.node, target.node) not in suspects:
                continue
            if target.for_nodes or all_internal:
                yield origin, target


async def run_probes(
    pairs: Iterable[tuple[ProbeOrigin, ProbeTarget]], encryption: ssl.SSLContext | None = None
) -> tuple[PortProbe, ...]:
    """Probe the targets concurrently. The results are in the order of `pairs`, without duplicates."""
    # An address that is announced to both clients and nodes is probed only once.
    distinct = {(id(origin), target.node, target.port, target.address): (origin, target) for origin, target in pairs}
    limiter = anyio.CapacityLimiter(MAX_CONCURRENT_PROBES)
    data_transport: ProbeTransport = encryption or "plain"
    results: dict[int, PortProbe] = {}

    async def run_probe(index: int, origin: ProbeOrigin, target: ProbeTarget) -> None:
        address = target.address
        transport = data_transport if target.port == "data" else None
        async with limiter:
            result = await origin.dial(address.host, address.port, timeout=PROBE_TIMEOUT, ask=transport)
        results[index] = PortProbe(
            target.node, target.port, address, origin.name, result, origin.node, origin.among_servers
        )

    await run_concurrently(partial(run_probe, index, *pair) for index, pair in enumerate(distinct.values()))
    return tuple(results[index] for index in sorted(results))
