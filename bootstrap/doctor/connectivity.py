"""Chooses which node addresses to probe from which origins, and runs the probes."""

from __future__ import annotations

import ssl
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice

import anyio

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.doctor.evidence import Port, PortProbe
from valkey_bootstrap.planning.addressing import Address, NodeAddresses
from valkey_bootstrap.planning.spec import BUS_OFFSET
from valkey_bootstrap.reconcile.rules.views import NO_NAME, Views, responding_servers
from valkey_bootstrap.runtimes.base import ProbeOrigin, ProbeTransport

DIAL_SECONDS = 1.0
"""How long a port may take to respond, in seconds. A port on the same machine responds within a millisecond."""

DIALS_AT_ONCE = 64

SLOW_DIALS = 24
"""The maximum number of probes from slow origins. Each of them takes about a second."""

PAIRS_UP_TO = 16
"""Up to this many nodes, every node is probed from every other node. Larger clusters use `ORIGINS_PER_NODE`."""

PLACES_EACH = 3
"""The number of origins from which each node of a larger cluster is probed."""


@dataclass(frozen=True, slots=True)
class ProbeTarget:
    """A node address that is announced to other nodes or to clients."""

    node: str
    port: Port
    address: Address
    for_nodes: bool  # False if it is announced to clients


def targets(nodes: Mapping[str, NodeAddresses], views: Views) -> tuple[ProbeTarget, ...]:
    """Return every address that is announced to nodes or clients, without duplicates and in node order."""
    found = list(_reported_targets(nodes, views))
    known = {target.node for target in found}
    for name, where in nodes.items():
        # No node reports an address for this node yet. `CLUSTER MEET` will use the known address.
        if name not in known:
            found += _data_and_bus(name, where.meet, where.bus)
    found += _client_targets(nodes, views)
    order = {name: index for index, name in enumerate(nodes)}
    return tuple(sorted(dict.fromkeys(found), key=lambda target: order.get(target.node, len(order))))


def _reported_targets(nodes: Mapping[str, NodeAddresses], views: Views) -> Iterator[ProbeTarget]:
    """Yield the addresses at which the nodes know each other (CLUSTER NODES)."""
    answered = responding_servers(views)
    names = {view.id: name for name, view in answered.items()}
    # Identical CLUSTER NODES lines share one object across all views, so each is processed only once.
    peers = {id(peer): peer for view in answered.values() for peer in view.peers.values()}
    for peer in peers.values():
        # A node's id is unknown until the handshake completes. Until then its address serves as its name.
        name = str(peer.address) if peer.handshake else names.get(peer.id, "")
        if not name or not peer.address.host:
            continue
        if name in nodes and _for_clients(peer.address, nodes[name]):
            yield from _data_and_bus(name, nodes[name].meet, nodes[name].bus)
        else:
            bus = Address(peer.address.host, peer.bus_port or peer.address.port + BUS_OFFSET)
            yield from _data_and_bus(name, peer.address, bus)


def _client_targets(nodes: Mapping[str, NodeAddresses], views: Views) -> Iterator[ProbeTarget]:
    """Yield the addresses to which the nodes redirect clients, without duplicates."""
    answered = responding_servers(views)
    names = {view.id: name for name, view in answered.items()}
    listed = dict.fromkeys(entry for view in answered.values() for entry in view.listed.items())
    for node_id, address in listed:
        if node_id not in names or address.host in ("", NO_NAME):
            continue
        # Addresses meant for remote clients need not be reachable from this machine.
        where = nodes.get(names[node_id])
        if not (where and where.outward):
            yield ProbeTarget(names[node_id], "data", address, for_nodes=False)


def _data_and_bus(name: str, data: Address, bus: Address) -> tuple[ProbeTarget, ...]:
    return ProbeTarget(name, "data", data, for_nodes=True), ProbeTarget(name, "bus", bus, for_nodes=True)


def _for_clients(address: Address, where: NodeAddresses) -> bool:
    """Return whether CLUSTER NODES shows the client address (`cluster-announce-client-ipv4`), not the internal one."""
    return where.outward is not None or (where.announced is not None and address == where.announced != where.meet)


def choose_dials(
    found: Sequence[ProbeTarget], vantages: Sequence[ProbeOrigin], unlinked: Iterable[tuple[str, str]]
) -> Iterator[tuple[ProbeOrigin, ProbeTarget]]:
    """Choose which targets to probe from which origins.

    In an `unlinked` pair, the first node has no link to the second, does not know it, or reports it as failing. These
    pairs are probed even in large clusters. Slow origins probe only these pairs.
    """
    among = [each for each in vantages if each.among_servers and not each.slow]
    suspects = set(unlinked)
    slow = (
        (vantage, target)
        for vantage in vantages
        for target in found
        if vantage.slow and target.for_nodes and (vantage.node, target.node) in suspects
    )
    yield from islice(slow, SLOW_DIALS)
    nodes = {name: index for index, name in enumerate(dict.fromkeys(target.node for target in found))}
    # If every origin is in the servers' network, so are the clients. All origins then probe the client addresses.
    everywhere = all(each.among_servers for each in vantages)
    for vantage in vantages:
        yield from ((vantage, target) for target in found if not target.for_nodes and not vantage.among_servers)
    for index, vantage in enumerate(among):
        for target in found:
            if vantage.node == target.node and len(nodes) > 1:
                continue
            far = (nodes[target.node] - index) % max(len(among), 1) > PLACES_EACH
            if len(nodes) > PAIRS_UP_TO and far and (vantage.node, target.node) not in suspects:
                continue
            if target.for_nodes or everywhere:
                yield vantage, target


async def dial_all(
    pairs: Iterable[tuple[ProbeOrigin, ProbeTarget]], encryption: ssl.SSLContext | None = None
) -> tuple[PortProbe, ...]:
    """Probe the targets concurrently. The results are in the order of `pairs`, without duplicates."""
    # An address that is announced to both clients and nodes is probed only once.
    distinct = {(id(vantage), target.node, target.port, target.address): (vantage, target) for vantage, target in pairs}
    limit = anyio.CapacityLimiter(DIALS_AT_ONCE)
    question: ProbeTransport = encryption or "plain"
    results: dict[int, PortProbe] = {}

    async def dial(index: int, vantage: ProbeOrigin, target: ProbeTarget) -> None:
        where = target.address
        ask = question if target.port == "data" else None
        async with limit:
            contact = await vantage.dial(where.host, where.port, timeout=DIAL_SECONDS, ask=ask)
        results[index] = PortProbe(
            target.node, target.port, where, vantage.name, contact, vantage.node, vantage.among_servers
        )

    await run_concurrently(partial(dial, index, *pair) for index, pair in enumerate(distinct.values()))
    return tuple(results[index] for index in sorted(results))
