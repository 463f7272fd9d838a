"""Inspects name resolution and routing on this machine, as input for planning container networks."""

from __future__ import annotations

import errno
import ipaddress
import socket
import struct
from collections.abc import Iterable
from pathlib import Path

import psutil

from valkey_bootstrap.planning.site import ResolvedAddress

_MIN_PREFIX_LENGTH = 8
_ROUTES = Path("/proc/net/route")
_NEIGHBOUR_LIMIT = Path("/proc/sys/net/ipv4/neigh/default/gc_thresh3")
_NEIGHBOUR_STATS = Path("/proc/net/stat/arp_cache")


def resolve_hosts(names: Iterable[str]) -> dict[str, ResolvedAddress]:
    """Resolve host names to IPv4 addresses, omitting names that this machine cannot resolve."""
    local_ips = {entry.address for addresses in psutil.net_if_addrs().values() for entry in addresses}
    resolved = {}
    for name in names:
        try:
            address = str(socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)[0][4][0])
        except OSError:
            continue
        if ipaddress.ip_address(address).is_loopback:
            resolved[name] = ResolvedAddress(address, "loopback")
        elif address in local_ips:
            resolved[name] = ResolvedAddress(address, "own")
        else:
            resolved[name] = ResolvedAddress(address, "elsewhere")
    return resolved


def is_foreign_address(address: str) -> bool:
    """Return whether a server could not bind this IPv4 address, because this machine does not have it."""
    with socket.socket() as probe:
        try:
            probe.bind((address, 0))
        except OSError as error:
            return error.errno == errno.EADDRNOTAVAIL
    return False


def find_in_hosts_file(hosts: str, name: str) -> str | None:
    """Return the first address of a host name in the contents of ``/etc/hosts``, or None. Case is ignored."""
    for line in hosts.lower().splitlines():
        address, *names = line.partition("#")[0].split() or [""]
        if name.lower() in names:
            return address
    return None


def routed_subnets() -> tuple[str, ...]:
    """Return the IPv4 subnets that this machine has an address in or a route to, except the default route."""
    interfaces = {
        str(ipaddress.ip_network(f"{entry.address}/{entry.netmask}", strict=False))
        for addresses in psutil.net_if_addrs().values()
        for entry in addresses
        if entry.family == socket.AF_INET and entry.netmask
    }
    return tuple(sorted(interfaces | set(_read_routes())))


def free_neighbour_entries() -> int:
    """Return the number of free entries in the kernel's neighbour table: at least 1, or 0 if it cannot be read."""
    try:
        limit = int(_NEIGHBOUR_LIMIT.read_text())
        # There is one line per CPU. Each starts with the number of entries in the whole table, in hexadecimal.
        used = int(_NEIGHBOUR_STATS.read_text().splitlines()[1].split()[0], 16)
    except (OSError, ValueError, IndexError):
        return 0
    return max(1, limit - used)


def _read_routes() -> Iterable[str]:
    """Yield the subnets that this machine has routes to, except those with a prefix shorter than 8 bits.

    VPNs replace the default route by two routes that cover half of all addresses each (``0.0.0.0/1``).
    """
    try:
        lines = _ROUTES.read_text().splitlines()[1:]
    except OSError:
        # Only Linux has this file. On other systems the engine's networks are inside a virtual machine with its own
        # routes.
        return
    for line in lines:
        _, destination, _, _, _, _, _, mask, *_ = line.split()
        if int(mask, 16).bit_count() >= _MIN_PREFIX_LENGTH:
            yield f"{_hex_to_ip(destination)}/{_hex_to_ip(mask)}"


def _hex_to_ip(hex_address: str) -> str:
    # The kernel prints the four bytes of an address as one integer in this machine's byte order.
    return socket.inet_ntoa(struct.pack("=I", int(hex_address, 16)))
