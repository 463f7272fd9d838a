"""Disconnects containers from their network, or partitions them from each other. All functions block."""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection
from contextlib import suppress

from docker import APIClient

from valkey_bootstrap import platforms
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.runtimes.engine.inventory import inspect_running
from valkey_bootstrap.runtimes.engine.netns import can_enter_netns, open_netns_socket
from valkey_bootstrap.runtimes.engine.sdk_errors import engine_errors

_ADD_ROUTE = 0x890B
_DELETE_ROUTE = 0x890C
_REJECT_FLAGS = 0x205
"""`RTF_UP`, `RTF_HOST` and `RTF_REJECT` of route(8)."""


def set_connected(api: APIClient, cluster: str, node: str, network: str, address: str | None) -> None:
    """Connect a running container at `address`, or disconnect it if that is None. Starting it also reconnects it."""
    container = inspect_running(api, cluster, node)
    if container is None or (network in container["NetworkSettings"]["Networks"]) == bool(address):
        return
    with engine_errors(f"change the network of {node}"):
        if address:
            api.connect_container_to_network(container["Id"], network, ipv4_address=address)
        else:
            api.disconnect_container_from_network(container["Id"], network)


def set_blocked(api: APIClient, cluster: str, node: str, addresses: Collection[str], *, blocked: bool) -> None:
    """Add or delete reject routes in a running container. They disappear when the container stops."""
    container = inspect_running(api, cluster, node)
    if container is None:
        return
    pid = int(container["State"]["Pid"])
    if not can_enter_netns([pid]):
        raise cannot_partition_error()
    sock = open_netns_socket(pid, socket.AF_INET, socket.SOCK_DGRAM)
    if sock is None:
        raise cannot_partition_error()
    request = _ADD_ROUTE if blocked else _DELETE_ROUTE
    with sock:
        for address in addresses:
            route = _pack_reject_route(address)
            with suppress(FileExistsError, ProcessLookupError):  # already added or already deleted
                platforms.socket_ioctl(sock, request, route)


def _pack_reject_route(address: str) -> bytes:
    """Return a `struct rtentry` that rejects all packets to one address."""
    target = _pack_socket_address(address)
    mask = _pack_socket_address("255.255.255.255")
    no_gateway = b""
    return struct.pack("L16s16s16sHhLPhPLLH0L", 0, target, no_gateway, mask, _REJECT_FLAGS, *[0] * 8)


def _pack_socket_address(address: str) -> bytes:
    """Return a `struct sockaddr_in`."""
    return struct.pack("H2x4s8x", socket.AF_INET, socket.inet_aton(address))


def cannot_partition_error() -> UsageError:
    message = "a partition needs routes inside the containers, which only root on the Docker host can add"
    return UsageError(message, code="fault-impossible", hint="run this as root there, or use `cut`")
