"""Probes a port, from this machine or from the network namespace of a container."""

from __future__ import annotations

import asyncio
import socket
import ssl
from typing import Literal

import anyio

from valkey_bootstrap import platforms
from valkey_bootstrap.redaction import escape_control_chars
from valkey_bootstrap.runtimes.base import ProbeTransport
from valkey_bootstrap.runtimes.server_state import ProbeResult

MAX_REPLY_BYTES = 1024
"""The maximum number of bytes to read. Every reply to `MYID_COMMAND` is shorter."""

MYID_COMMAND = b"CLUSTER MYID\r\n"
"""The inline command that queries a server's node id. Valkey and Redis reply with the id or an error."""


BAD_CERTIFICATE = "-CERTIFICATE"
NO_TLS = "-NOTLS"
"""Codes that replace the server's reply if TLS fails: its certificate was rejected, or it does not speak TLS."""


class LocalOrigin:
    """Probes ports from this machine, which reaches local processes as they reach each other (`among_servers`)."""

    name = "this machine"
    node = ""
    slow = False

    def __init__(self, *, among_servers: bool = True) -> None:
        self.among_servers = among_servers

    async def dial(self, host: str, port: int, *, timeout: float, ask: ProbeTransport = None) -> ProbeResult:
        try:
            with anyio.fail_after(timeout):
                address_infos = await anyio.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError:  # includes TimeoutError
            return ProbeResult("unresolvable")
        result = ProbeResult("unreachable")
        for family, kind, protocol, _, address in address_infos:
            try:
                sock = socket.socket(family, kind, protocol)
            except OSError:
                # The name resolves to an IPv6 address, but the kernel does not support IPv6.
                continue
            result = await probe_address(sock, address, timeout=timeout, host=host, ask=ask)
            if result.outcome == "open":
                break
        return result


async def resolve(host: str) -> list[str]:
    """Return the IP addresses of a host, or raise `OSError`. IPv4 comes first: many servers listen only on IPv4."""
    address_infos = await anyio.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return sorted((str(address[0]) for *_, address in address_infos), key=lambda ip: ":" in ip)


async def lookup_ips(host: str) -> list[str]:
    """Return the IP addresses of a host, or an empty list if it cannot be resolved."""
    try:
        return await resolve(host)
    except (OSError, UnicodeError):
        return []


async def probe_address(
    sock: socket.socket,
    address: tuple[str, int] | tuple[str, int, int, int],
    *,
    timeout: float,
    host: str,
    ask: ProbeTransport,
) -> ProbeResult:
    """Connect a new socket to an IP literal, query the server's node id if `ask` is set, and close the socket.

    The connection is made in the network namespace in which the socket was created. With TLS, the server's certificate
    must be valid for `host`.
    """
    loop = asyncio.get_running_loop()
    sock.setblocking(False)
    with sock:
        try:
            with anyio.fail_after(timeout + platforms.refusal_delay()):
                await loop.sock_connect(sock, address)
        except TimeoutError:
            return ProbeResult("silent")
        except ConnectionRefusedError:
            return ProbeResult("refused")
        except OSError:
            return ProbeResult("unreachable")
        if ask is None:
            return ProbeResult("open", "")
        return ProbeResult("open", await _query_node_id(sock, timeout, host, ask))


async def _query_node_id(
    sock: socket.socket, timeout: float, host: str, transport: ssl.SSLContext | Literal["plain"]
) -> str:
    content = b""
    try:
        with anyio.fail_after(timeout):
            reader, writer = await asyncio.open_connection(sock=sock)
            try:
                # If `open_connection` did this and were cancelled, its transport could outlive the socket.
                if transport != "plain":
                    await writer.start_tls(transport, server_hostname=host)
                writer.write(MYID_COMMAND)
                while not _is_complete(content):
                    chunk = await reader.read(MAX_REPLY_BYTES)
                    if not chunk:
                        break
                    content += chunk
            finally:
                writer.transport.abort()
    except ssl.SSLCertVerificationError as error:
        return f"{BAD_CERTIFICATE} {error.verify_message}"
    except ssl.SSLError:
        return NO_TLS
    except OSError:  # includes TimeoutError
        # Keep what was received: a server that refuses a client sends the reason, and then closes the connection.
        pass
    lines = escape_control_chars(content.decode(errors="replace")).splitlines()
    if not lines:
        return ""
    if lines[0].startswith("-"):
        return lines[0]
    return lines[-1]


def _is_complete(reply: bytes) -> bool:
    # An error has one line. A node id has two: the first is its length.
    expected_lines = 1 if reply.startswith(b"-") else 2
    return len(reply) >= MAX_REPLY_BYTES or reply.count(b"\r\n") >= expected_lines
