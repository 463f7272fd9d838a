"""Probes a port, from this machine or from the network namespace of a container."""

from __future__ import annotations

import asyncio
import socket
import ssl
from dataclasses import dataclass
from typing import Literal

import anyio

from valkey_bootstrap.redaction import harmless
from valkey_bootstrap.runtimes.base import ProbeTransport
from valkey_bootstrap.runtimes.servers import ProbeResult

ANSWER_BYTES = 1024
"""The maximum number of bytes to read. Every reply to `MYID_COMMAND` is shorter."""

QUESTION = b"CLUSTER MYID\r\n"
"""The inline command that queries a server's node id. Valkey and Redis reply with the id or an error."""


CERTIFICATE = "-CERTIFICATE"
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
                found = await anyio.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError:  # includes TimeoutError
            return ProbeResult("unresolvable")
        contact = ProbeResult("unreachable")
        for family, kind, protocol, _, address in found:
            try:
                sock = socket.socket(family, kind, protocol)
            except OSError:
                # The name resolves to an IPv6 address, but the kernel does not support IPv6.
                continue
            contact = await contact_at(sock, address, timeout=timeout, ask=question_for(host, ask))
            if contact.outcome == "open":
                break
        return contact


async def resolve(host: str) -> list[str]:
    """Return the IP addresses of a host, or raise `OSError`. IPv4 comes first: many servers listen only on IPv4."""
    found = await anyio.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return sorted((str(address[0]) for *_, address in found), key=lambda ip: ":" in ip)


@dataclass(frozen=True, slots=True)
class NodeIdQuery:
    """How to query a server's node id. With TLS, its certificate must be valid for `host`."""

    host: str
    how: ssl.SSLContext | Literal["plain"]


def question_for(host: str, ask: ProbeTransport) -> NodeIdQuery | None:
    return NodeIdQuery(host, ask) if ask else None


async def contact_at(
    sock: socket.socket,
    address: tuple[str, int] | tuple[str, int, int, int],
    *,
    timeout: float,
    ask: NodeIdQuery | None,
) -> ProbeResult:
    """Connect a new socket to an IP literal, query the server's node id if `query` is set, and close the socket.

    The connection is made in the network namespace in which the socket was created.
    """
    loop = asyncio.get_running_loop()
    sock.setblocking(False)
    with sock:
        try:
            with anyio.fail_after(timeout):
                await loop.sock_connect(sock, address)
        except TimeoutError:
            return ProbeResult("silent")
        except ConnectionRefusedError:
            return ProbeResult("refused")
        except OSError:
            return ProbeResult("unreachable")
        if ask is None:
            return ProbeResult("open", "")
        return ProbeResult("open", await _answer(sock, timeout, ask))


async def _answer(sock: socket.socket, timeout: float, ask: NodeIdQuery) -> str:
    content = b""
    context = None
    hostname = None
    if ask.how != "plain":
        context = ask.how
        hostname = ask.host
    try:
        with anyio.fail_after(timeout):
            reader, writer = await asyncio.open_connection(sock=sock, ssl=context, server_hostname=hostname)
            try:
                writer.write(QUESTION)
                while not _is_complete(content):
                    part = await reader.read(ANSWER_BYTES)
                    if not part:
                        break
                    content += part
            finally:
                writer.transport.abort()
    except ssl.SSLCertVerificationError as error:
        return f"{CERTIFICATE} {error.verify_message}"
    except ssl.SSLError:
        return NO_TLS
    except OSError:  # includes TimeoutError
        # Keep what was received: a server that refuses a client sends the reason, and then closes the connection.
        pass
    lines = harmless(content.decode(errors="replace")).splitlines()
    if not lines:
        return ""
    if lines[0].startswith("-"):
        return lines[0]
    return lines[-1]


def _is_complete(answer: bytes) -> bool:
    # An error has one line. A node id has two: the first is its length.
    expected_lines = 1 if answer.startswith(b"-") else 2
    return len(answer) >= ANSWER_BYTES or answer.count(b"\r\n") >= expected_lines
