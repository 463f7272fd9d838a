"""Probes ports from inside a container's network namespace. This requires root on the engine's host.

Only the socket is created inside the namespace. It stays there, and this process uses it like any other socket.
"""

from __future__ import annotations

import ctypes
import ipaddress
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterable
from pathlib import Path

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.runtimes.addresses import find_in_hosts_file
from valkey_bootstrap.runtimes.base import ProbeTransport
from valkey_bootstrap.runtimes.port_probes import probe_address
from valkey_bootstrap.runtimes.server_state import ProbeResult

_CLONE_NEWNET = 0x40000000


def can_enter_netns(pids: Iterable[int]) -> bool:
    """Return whether this process can see these PIDs and enter their network namespaces.

    From inside a container, the host's other processes are usually not visible.
    """
    return (
        sys.platform == "linux" and os.geteuid() == 0 and all(os.access(f"/proc/{pid}/ns/net", os.R_OK) for pid in pids)
    )


class NamespaceOrigin:
    """Probes ports from inside a container's network namespace; see `runtimes.base.ProbeOrigin`.

    Args:
        name: a description of the origin.
        pid: the PID of a process in the namespace, or a function that returns it (None if the node is not running).
    """

    among_servers = True
    slow = False

    def __init__(self, name: str, node: str, pid: int | Callable[[], int | None]) -> None:
        self.name = name
        self.node = node
        self._find_pid = (lambda: pid) if isinstance(pid, int) else pid
        self._cached_pid: int | None = None

    async def dial(self, host: str, port: int, *, timeout: float, ask: ProbeTransport = None) -> ProbeResult:
        """Probe a port, resolving the host name as the container would."""
        prepared = await in_thread(self._prepare_socket, host, timeout)
        if isinstance(prepared, ProbeResult):
            return prepared
        sock, ip = prepared
        return await probe_address(sock, (ip, port), timeout=timeout, host=host, ask=ask)

    def _prepare_socket(self, host: str, timeout: float) -> tuple[socket.socket, str] | ProbeResult:
        """Return a socket in the namespace and the host's IP address, or a `ProbeResult` on failure."""
        pid = self._get_pid()
        if pid is None:
            return ProbeResult("unreachable")
        ip = resolve_in_container(pid, host, timeout)
        if ip is None:
            return ProbeResult("unresolvable")
        sock = open_netns_socket(pid, _address_family(ip), socket.SOCK_STREAM)
        if sock is None:
            return ProbeResult("unreachable")
        return sock, ip

    def _get_pid(self) -> int | None:
        # The doctor probes every port, so the PID is cached until that process exits.
        if self._cached_pid is None or not Path(f"/proc/{self._cached_pid}/ns/net").exists():
            self._cached_pid = self._find_pid()
        return self._cached_pid


def _address_family(ip: str) -> int:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def open_netns_socket(pid: int, family: int, kind: int) -> socket.socket | None:
    """Return a new socket in the network namespace of a process, or None if that cannot be entered."""
    sockets: list[socket.socket] = []

    def create_socket() -> None:
        libc = ctypes.CDLL(None, use_errno=True)
        try:
            with Path(f"/proc/{pid}/ns/net").open("rb") as namespace:
                if libc.setns(namespace.fileno(), _CLONE_NEWNET) == 0:
                    sockets.append(socket.socket(family, kind))
        except OSError:
            # The process has exited in the meantime.
            return

    # Use a dedicated thread. A pooled thread would stay in the namespace, and later calls would run there.
    thread = threading.Thread(target=create_socket)
    thread.start()
    thread.join()
    return sockets[0] if sockets else None


def resolve_in_container(pid: int, host: str, timeout: float) -> str | None:
    """Resolve a name as a container would: from its hosts file, or else from its name server."""
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        pass
    etc_dir = Path(f"/proc/{pid}/root/etc")
    address = find_in_hosts_file(_read_text(etc_dir / "hosts"), host)
    if address is not None:
        return address
    lines = map(str.split, _read_text(etc_dir / "resolv.conf").splitlines())
    server = next((fields[1] for fields in lines if fields[:1] == ["nameserver"]), None)
    if not server:
        return None
    return _query_dns(pid, server, host, timeout)


def _read_text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def _query_dns(pid: int, server: str, host: str, timeout: float) -> str | None:
    import dns.exception
    import dns.message
    import dns.query
    import dns.rdatatype

    sock = open_netns_socket(pid, _address_family(server), socket.SOCK_DGRAM)
    if sock is None:
        return None
    sock.setblocking(False)
    with sock:
        try:
            reply = dns.query.udp(dns.message.make_query(host, "A"), server, timeout=timeout, sock=sock)
        except (dns.exception.DNSException, OSError):
            return None
    return next((str(item) for rrset in reply.answer if rrset.rdtype == dns.rdatatype.A for item in rrset), None)
