"""Finds the TCP ports of the loopback interface that are in use, and the processes that use them."""

from __future__ import annotations

import errno
import socket
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

import psutil

from valkey_bootstrap.planning.ports import ENDED

_LOOPBACK = {"127.0.0.1", "0.0.0.0", "::", "::1", "::ffff:127.0.0.1"}  # noqa: S104 - compared, not bound
_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_PROBED = frozenset((*range(6379, 7380), *range(16379, 17380)))
"""The ports that clusters usually use."""


def taken_ports(asked: Collection[int] = _PROBED) -> dict[int, str]:
    """Return the ports that a server could not bind, with their holders. TIME_WAIT counts only for `candidates`."""
    try:
        connections = psutil.net_connections(kind="tcp")
    except psutil.AccessDenied:
        # On macOS only root can see other users' sockets, so test the candidate ports by binding them.
        return dict.fromkeys(busy_ports(asked), "another process")
    taken: dict[int, str] = {}
    others: dict[int, int | None] = {}
    ended: dict[int, str] = {}
    for each in connections:
        if not each.laddr or each.laddr.ip not in _LOOPBACK:
            continue
        if each.status == psutil.CONN_LISTEN:
            taken[each.laddr.port] = _process(each.pid)
        elif each.status != psutil.CONN_TIME_WAIT:
            others[each.laddr.port] = each.pid
        elif each.laddr.port in asked:
            # A busy machine has thousands of TIME_WAIT connections, which disappear within a minute.
            ended[each.laddr.port] = ENDED
    # Non-listening sockets do not always block a port: those left by an exited server do not, even while clients are
    # still connected.
    busy = busy_ports((others.keys() | ended.keys()) - taken.keys())
    for port in busy:
        if port in others:
            taken[port] = _process(others[port])
        else:
            taken[port] = ended[port]
    return taken


def busy_ports(ports: Iterable[int]) -> tuple[int, ...]:
    """Return which of the ports a server could not currently bind on the loopback interface."""
    return tuple(port for port in ports if not _bindable(port))


def holders(ports: Iterable[int]) -> dict[int, str]:
    """Return a description of the holder of each busy port."""
    ports = set(ports)
    known = taken_ports(ports)
    return {port: known.get(port, "another process") for port in ports}


def held(ports: Iterable[int]) -> dict[int, str]:
    """Return which of the ports a server could not currently bind, with a description of each holder."""
    busy = busy_ports(ports)
    if not busy:
        return {}
    known = holders(busy)
    # A TIME_WAIT connection may have expired in the meantime.
    return {port: known[port] for port in busy_ports(known)}


def frozen_listeners() -> dict[int, int]:
    """Return the PIDs of suspended listening processes that are visible to this user, by port."""
    try:
        connections = psutil.net_connections(kind="tcp")
    except psutil.AccessDenied:
        return {}
    found = {}
    for each in connections:
        if each.status != psutil.CONN_LISTEN or not each.laddr or each.pid is None:
            continue
        with suppress(psutil.Error):
            if psutil.Process(each.pid).status() == psutil.STATUS_STOPPED:
                found[each.laddr.port] = each.pid
    return found


def ephemeral_ports() -> tuple[int, int]:
    """Return the ephemeral port range as configured on Linux, or else the standard range."""
    try:
        low, high = map(int, _RANGE.read_text().split())
    except (OSError, ValueError):
        return 49152, 65535
    return low, high


def _bindable(port: int) -> bool:
    # Linux refuses to bind 127.0.0.1 if another process listens on all addresses. macOS refuses only the same address.
    return _free("127.0.0.1", port) and (sys.platform == "linux" or _free("", port))


def _free(address: str, port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address, port))
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EACCES):
                return False
            raise
    return True


def _process(pid: int | None) -> str:
    if pid is None:
        return "another user's process"
    try:
        return f"{psutil.Process(pid).name()} (pid {pid})"
    except psutil.Error:
        return f"process {pid}"
