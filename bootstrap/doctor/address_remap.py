"""Finds the addresses that clients on this machine can use instead of the announced ones."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.rules import single_container
from valkey_bootstrap.planning.addressing import ALL_INTERFACES, LOOPBACK, Address
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.reconcile.rules.views import responding_servers

_ALL_INTERFACES = (ALL_INTERFACES, "::", "")
"""The host values of a port that is published on all interfaces of this machine."""


def build_address_remap(nodes: Sequence[Node], evidence: Evidence) -> dict[Address, Address]:
    """Map announced addresses that clients on this machine cannot reach to addresses that they can reach.

    Announced addresses without such an alternative are omitted.
    """
    is_single_container = single_container.is_seen_from_outside(evidence)
    if is_single_container:
        evidence = single_container.without_peer_probes(evidence)
    reached = {(probe.node, probe.address) for probe in evidence.probes if not probe.source and probe.outcome == "open"}
    responding = responding_servers(evidence.views)
    control_addresses = {node.name: node.addresses.control for node in nodes if node.name in responding}
    reached.update(control_addresses.items())
    alternatives: dict[Address, Address] = {}
    for probe in evidence.probes:
        if probe.source or probe.port != "data" or probe.outcome == "open":
            continue
        candidates = _published_addresses(evidence, probe.node)
        if probe.node in control_addresses:
            candidates.append(control_addresses[probe.node])
        for candidate in map(_to_local_address, candidates):
            if candidate != probe.address and (probe.node, candidate) in reached:
                alternatives.setdefault(probe.address, candidate)
    if is_single_container and alternatives:
        # The nodes whose mapped ports the user did not pass were not reached, but the engine knows these ports.
        for announced, published in single_container.published_addresses(evidence).items():
            alternatives.setdefault(announced, _to_local_address(published))
    return alternatives


def _published_addresses(evidence: Evidence, node: str) -> list[Address]:
    server = evidence.servers.get(node)
    if server is None:
        return []
    return [address for addresses in server.published.values() for address in addresses]


def _to_local_address(address: Address) -> Address:
    """Return the address that a client on this machine connects to in order to reach a listening socket."""
    if address.host in _ALL_INTERFACES:
        return Address(LOOPBACK, address.port)
    return address
