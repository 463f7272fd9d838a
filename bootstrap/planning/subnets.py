"""Chooses a small subnet for a cluster's dedicated container network."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPV4LENGTH, IPv4Network, ip_network

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.planning.slots import key_slot

POOL = IPv4Network("172.28.0.0/15")
"""The preferred pool of subnets.

These private addresses (RFC 1918) are at the upper end of the range from which engines allocate networks automatically:
engines start at 172.17, and use 65536 addresses per network.
"""

FALLBACK_POOL = IPv4Network("10.214.0.0/15")
"""The pool to use when the preferred one is exhausted, or entirely routed elsewhere."""

_MIN_FIXED_ADDRESSES = 32

_RESERVED_ADDRESSES = 2
"""The first two addresses of a subnet belong to the network itself and to its gateway."""


@dataclass(frozen=True, slots=True)
class Network:
    """The container network of one cluster.

    Nodes have fixed addresses in the lower half of the subnet, and the engine assigns addresses from the upper half to
    other containers. Otherwise one of them could get the address of a stopped node, and prevent it from restarting.

    Args:
        subnet: the address range, such as ``172.28.0.0/26``.
        gateway: the first address, which belongs to the engine host.
        clients: the upper half of the subnet, for containers other than nodes.
    """

    name: str
    subnet: str
    gateway: str
    clients: str

    def address(self, index: int) -> str:
        """Return the fixed address of the node with this index."""
        subnet = ip_network(self.subnet)
        size = subnet.num_addresses // 2 - _RESERVED_ADDRESSES
        if not 0 <= index < size:
            raise Conflict(
                f"the network {self.name} has no address for node {index}: it has room for nodes 0 to {size - 1}",
                code="network-full",
                hint="remove a node first, or create a larger cluster with another name",
            )
        return str(subnet[_RESERVED_ADDRESSES + index])


def network_name(cluster: str) -> str:
    return f"{cluster}-net"


def infra_name(cluster: str) -> str:
    return f"{cluster}-infra"


def make_network(cluster: str, subnet: IPv4Network) -> Network:
    _, clients = subnet.subnets(prefixlen_diff=1)
    return Network(network_name(cluster), str(subnet), str(subnet[1]), str(clients))


def choose_network(cluster: str, nodes: int, taken: Sequence[str]) -> Network:
    """Return a network in the first free subnet that has fixed addresses for twice the number of nodes.

    The search starts at a subnet derived from the cluster's name. As a result, clusters created concurrently rarely
    choose the same subnet, and a recreated cluster usually gets its previous addresses.
    """
    fixed = max(_MIN_FIXED_ADDRESSES, 1 << (2 * nodes + 1).bit_length())
    prefix = IPV4LENGTH - fixed.bit_length()
    occupied = [network for network in map(ip_network, taken) if isinstance(network, IPv4Network)]
    for pool in (POOL, FALLBACK_POOL):
        count = 1 << (prefix - pool.prefixlen)
        size = pool.num_addresses // count
        for step in range(count):
            first = pool[((key_slot(cluster) + step) % count) * size]
            subnet = IPv4Network((int(first), prefix))
            if not any(subnet.overlaps(other) for other in occupied):
                return make_network(cluster, subnet)
    raise Conflict(
        f"no free subnet for {nodes} nodes in {POOL} or {FALLBACK_POOL}",
        code="no-free-subnet",
        hint="remove unused networks: `docker network prune`",
    )
