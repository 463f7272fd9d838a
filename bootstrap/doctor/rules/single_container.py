"""Explains why clients cannot reach external nodes that share one container or machine, as in this project's image.

Such nodes connect to each other at 127.0.0.1, and by default send clients there, too. From outside, that looks like a
firewall or like several misconfigured nodes, and the repairs for those would break the connections between the nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from valkey_bootstrap.doctor.evidence import Evidence, Finding, PortProbe
from valkey_bootstrap.planning.addressing import LOOPBACK, Address
from valkey_bootstrap.planning.slots import format_ranges, merge
from valkey_bootstrap.planning.spec_fields import BUS_OFFSET
from valkey_bootstrap.reconcile.rules.views import cluster_views, responding_servers

_PEER_ADDRESS_SETTINGS = (
    "cluster-announce-ip", "cluster-announce-port", "cluster-announce-tls-port", "cluster-announce-bus-port",
)  # fmt: skip

_SYMPTOMS = frozenset({
    "announced-container-address", "announced-port-differs", "announced-unreachable", "data-port-blocked",
    "data-port-not-published", "leads-elsewhere", "stale-address",
})  # fmt: skip

PUBLISH_ADVICE = "publish every node's port under the same number when you start the container"


def announce_host_advice(host: str) -> str:
    for_image = f"start the valkey-bootstrap image with VALKEY_BOOTSTRAP_ANNOUNCE_HOST={host}"
    return f"announce the host that clients use: {for_image}, or create local processes with `--announce-host {host}`"


def is_seen_from_outside(evidence: Evidence) -> bool:
    """Return whether the nodes of a cluster reach each other on a loopback interface that is not this machine's."""
    nodes = responding_servers(evidence.views)
    settings = {evidence.setting(name, key) for name in nodes for key in _PEER_ADDRESS_SETTINGS}
    if evidence.cluster or not settings <= {"", "0"}:
        return False
    peers = [peer for view in nodes.values() for peer in view.peers.values() if peer.id != view.id and not peer.faults]
    is_single_node = len(evidence.views) == 1 and any(view.alone and view.slots for view in nodes.values())
    if not (peers or is_single_node) or not all(peer.connected and peer.address.host == LOOPBACK for peer in peers):
        return False
    in_containers = {name for name, server in evidence.servers.items() if server.container}
    not_local = {probe.node for probe in evidence.probes if probe.address.loopback and probe.outcome == "refused"}
    return nodes.keys() <= in_containers | not_local


def without_peer_probes(evidence: Evidence) -> Evidence:
    """Drop the probes of the addresses that only the nodes use. The nodes report that these work."""
    listed = _client_addresses(evidence)

    def is_for_clients(probe: PortProbe) -> bool:
        return not probe.source and probe.port == "data" and probe.address in listed

    return replace(evidence, probes=tuple(filter(is_for_clients, evidence.probes)))


def with_common_cause(findings: Sequence[Finding], evidence: Evidence) -> list[Finding]:
    """Replace the findings about unreachable loopback addresses by their cause."""
    if not all(address.loopback for address in _client_addresses(evidence)):
        return list(findings)
    cause = _find_cause(evidence)
    explained = [replace(cause, node=finding.node) for finding in findings if finding.cause in _SYMPTOMS]
    if explained and any(len(view.peers) > len(evidence.views) for view in responding_servers(evidence.views).values()):
        # Shifted ports can overlap, so that one node hides another. The other findings describe an incomplete cluster.
        return explained
    return [*explained, *(finding for finding in findings if finding.cause not in _SYMPTOMS)]


def published_addresses(evidence: Evidence) -> dict[Address, Address]:
    """Map the announced addresses to the container's published ports, where these have other numbers."""
    server = next(iter(evidence.servers.values()), None)
    if server is None:
        return {}
    mapped = {}
    for address in sorted(_client_addresses(evidence), key=lambda address: address.port):
        bindings = server.published.get(address.port)
        if bindings and bindings[0].port != address.port:
            mapped[address] = bindings[0]
    return mapped


def _client_addresses(evidence: Evidence) -> set[Address]:
    return {
        Address(address.host or evidence.nodes[name].control.host, address.port)
        for name, view in responding_servers(evidence.views).items()
        for address in view.listed.values()
    }


def _find_cause(evidence: Evidence) -> Finding:
    nodes = cluster_views(evidence.views)
    reached_at = {name: evidence.nodes[name].control for name in nodes}
    # The announced data ports may differ from those that the servers listen on, but the bus ports do not.
    bus_ports = {peer.bus_port for view in nodes.values() for peer in view.peers.values() if peer.bus_port}
    ports = sorted(port - BUS_OFFSET for port in bus_ports)

    # Case 1: the client is in another container, or on another machine.
    for address in reached_at.values():
        if not address.loopback:
            message = f"announces {LOOPBACK}, which sends clients in other containers or machines to themselves"
            other_servers = "on other servers, set `cluster-announce-ip`"
            return Finding("", "announced-loopback", message, f"{announce_host_advice(address.host)}; {other_servers}")

    # Case 2: the client is on the container's host, where the ports have other numbers.
    for name, address in reached_at.items():
        announced = nodes[name].myself.address.port
        if address.port != announced:
            message = "announces a port that is not published under the same number"
            announce = f"announce the mapped ports (Valkey 9.0 or newer): `{_announce_command(evidence, name, ports)}`"
            repair = f"{_publish_repair(ports)}; or, with the valkey-bootstrap image, {announce}"
            observed = f"the node at {address} announces port {announced}"
            return Finding("", "announced-port-differs", message, repair, evidence=(observed,))

    # Case 3: only some ports are published.
    message = "the other nodes can reach it, but its port is not published on this machine"
    return Finding("", "data-port-not-published", message, _publish_repair(ports))


def _publish_repair(ports: Iterable[int]) -> str:
    ranges = [format_ranges([pair]) for pair in merge(ports)]
    flags = " ".join(f"-p {LOOPBACK}:{text}:{text}" for text in ranges)
    return f"{PUBLISH_ADVICE}: `{flags}`"


def _announce_command(evidence: Evidence, node: str, ports: Sequence[int]) -> str:
    server = evidence.servers.get(node)
    if server is None or not all(server.published.get(port) for port in ports):
        return "docker exec <CONTAINER> valkey-bootstrap announce <PORT>..."
    mapped = " ".join(str(server.published[port][0].port) for port in ports)
    return f"docker exec {server.container} valkey-bootstrap announce {mapped}"
