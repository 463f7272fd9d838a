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
from valkey_bootstrap.runtimes.addresses import in_hosts_file
from valkey_bootstrap.runtimes.base import ProbeTransport
from valkey_bootstrap.runtimes.port_probes import contact_at, question_for
from valkey_bootstrap.runtimes.servers import ProbeResult

_CLONE_NEWNET = 0x40000000


def can_enter(pids: Iterable[int]) -> bool:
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
        self._find = (lambda: pid) if isinstance(pid, int) else pid
        self._found: int | None = None

    async def dial(self, host: str, port: int, *, timeout: float, ask: ProbeTransport = None) -> ProbeResult:
        """Probe a port, resolving the host name as the container would."""
        prepared = await in_thread(self._prepare, host, timeout)
        if isinstance(prepared, ProbeResult):
            return prepared
        made, ip = prepared
        return await contact_at(made, (ip, port), timeout=timeout, ask=question_for(host, ask))

    def _prepare(self, host: str, timeout: float) -> tuple[socket.socket, str] | ProbeResult:
        """Return a socket in the namespace and the host's IP address, or a `ProbeResult` on failure."""
        pid = self._pid()
        if pid is None:
            return ProbeResult("unreachable")
        ip = resolve_inside(pid, host, timeout)
        if ip is None:
            return ProbeResult("unresolvable")
        made = socket_inside(pid, _family_of(ip), socket.SOCK_STREAM)
        if made is None:
            return ProbeResult("unreachable")
        return made, ip

    def _pid(self) -> int | None:
        # The doctor probes every port, so the PID is cached until that process exits.
        if self._found is None or not Path(f"/proc/{self._found}/ns/net").exists():
            self._found = self._find()
        return self._found


def _family_of(ip: str) -> int:
    return socket.AF_INET6 if ":" in ip else socket.AF_INET


def socket_inside(pid: int, family: int, kind: int) -> socket.socket | None:
    """Return a new socket in the network namespace of a process, or None if that cannot be entered."""
    made: list[socket.socket] = []

    def enter() -> None:
        libc = ctypes.CDLL(None, use_errno=True)
        try:
            with Path(f"/proc/{pid}/ns/net").open("rb") as namespace:
                if libc.setns(namespace.fileno(), _CLONE_NEWNET) == 0:
                    made.append(socket.socket(family, kind))
        except OSError:
            # The process has exited in the meantime.
            return

    # Use a dedicated thread. A pooled thread would stay in the namespace, and later calls would run there.
    thread = threading.Thread(target=enter)
    thread.start()
    thread.join()
    return made[0] if made else None


def resolve_inside(pid: int, host: str, timeout: float) -> str | None:
    """Resolve a name as a container would: from its hosts file, or else from its name server."""
    try:
        return str(ipaddress.ip_address(host))
    except ValueError:
        pass
    root = Path(f"/proc/{pid}/root/etc")
    known = in_hosts_file(_read(root / "hosts"), host)
    if known is not None:
        return known
    lines = map(str.split, _read(root / "resolv.conf").splitlines())
    server = next((words[1] for words in lines if words[:1] == ["nameserver"]), None)
    if not server:
        return None
    return _ask_name_server(pid, server, host, timeout)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def _ask_name_server(pid: int, server: str, host: str, timeout: float) -> str | None:
    import dns.exception
    import dns.message
    import dns.query
    import dns.rdatatype

    made = socket_inside(pid, _family_of(server), socket.SOCK_DGRAM)
    if made is None:
        return None
    made.setblocking(False)
    with made:
        try:
            reply = dns.query.udp(dns.message.make_query(host, "A"), server, timeout=timeout, sock=made)
        except (dns.exception.DNSException, OSError):
            return None
    return next((str(item) for each in reply.answer if each.rdtype == dns.rdatatype.A for item in each), None)
