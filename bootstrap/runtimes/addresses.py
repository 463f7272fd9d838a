"""Inspects name resolution and routing on this machine, as input for planning container networks."""

from __future__ import annotations

import ipaddress
import socket
import struct
from collections.abc import Iterable
from pathlib import Path

import psutil

from valkey_bootstrap.planning.site import ResolvedAddress

_WIDEST = 8
_ROUTES = Path("/proc/net/route")
_MOST_NEIGHBOURS = Path("/proc/sys/net/ipv4/neigh/default/gc_thresh3")
_NEIGHBOURS = Path("/proc/net/stat/arp_cache")


def resolve(names: Iterable[str]) -> dict[str, ResolvedAddress]:
    """Resolve host names to IPv4 addresses, omitting names that this machine cannot resolve."""
    own = {each.address for addresses in psutil.net_if_addrs().values() for each in addresses}
    found = {}
    for name in names:
        try:
            address = str(socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)[0][4][0])
        except OSError:
            continue
        if ipaddress.ip_address(address).is_loopback:
            found[name] = ResolvedAddress(address, "loopback")
        elif address in own:
            found[name] = ResolvedAddress(address, "own")
        else:
            found[name] = ResolvedAddress(address, "elsewhere")
    return found


def in_hosts_file(hosts: str, name: str) -> str | None:
    """Return the first address of a host name in the contents of ``/etc/hosts``, or None. Case is ignored."""
    for line in hosts.lower().splitlines():
        address, *names = line.partition("#")[0].split() or [""]
        if name.lower() in names:
            return address
    return None


def routed_subnets() -> tuple[str, ...]:
    """Return the IPv4 subnets that this machine has an address in or a route to, except the default route."""
    interfaces = {
        str(ipaddress.ip_network(f"{each.address}/{each.netmask}", strict=False))
        for addresses in psutil.net_if_addrs().values()
        for each in addresses
        if each.family == socket.AF_INET and each.netmask
    }
    return tuple(sorted(interfaces | set(_routes())))


def room_for_neighbours() -> int:
    """Return the number of free entries in the kernel's neighbour table: at least 1, or 0 if it cannot be read."""
    try:
        most = int(_MOST_NEIGHBOURS.read_text())
        # There is one line per CPU. Each starts with the number of entries in the whole table, in hexadecimal.
        known = int(_NEIGHBOURS.read_text().splitlines()[1].split()[0], 16)
    except (OSError, ValueError, IndexError):
        return 0
    return max(1, most - known)


def _routes() -> Iterable[str]:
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
        if int(mask, 16).bit_count() >= _WIDEST:
            yield f"{_dotted(destination)}/{_dotted(mask)}"


def _dotted(text: str) -> str:
    # The kernel prints the four bytes of an address as one integer in this machine's byte order.
    return socket.inet_ntoa(struct.pack("=I", int(text, 16)))
