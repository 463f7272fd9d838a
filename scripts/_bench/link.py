"""A low-overhead server connection that counts every byte."""

from __future__ import annotations

import socket
import time
from collections.abc import Mapping, Sequence
from typing import Literal

from scripts._bench.failures import BenchmarkError
from valkey_bootstrap.planning.addressing import Address

Query = Literal["CLUSTER INFO", "INFO replication", "INFO stats", "CLUSTER NODES", "PING", "CLUSTER SLOTS"]
Replies = Mapping[Query, bytes]

_END_COMMAND = b"ECHO witness\r\n"
_END_REPLY = b"$7\r\nwitness\r\n"
REPLY_SECONDS = 20.0


class MeteredConnection:
    """A connection used by the readiness monitor.

    ``sent`` and ``received`` count its bytes. `client_bytes` subtracts them from the server's totals.

    Args:
        address: the server's address.
        within: how long a refused connection is retried, in seconds.

    Raises:
        BenchmarkError: no server listens there.
    """

    def __init__(self, address: Address, *, within: float) -> None:
        self.address = address
        self.sent = self.received = 0
        self._socket = _connect(address, time.monotonic() + within)
        self._pending: Sequence[Query] = ()

    def send(self, queries: Sequence[Query]) -> None:
        """Send each query once. CLUSTER SLOTS must come last, since its reply has no length prefix."""
        self._pending = queries
        message = b"".join(f"{query}\r\n".encode() for query in queries) + _END_COMMAND
        self.sent += len(message)
        self._socket.sendall(message)

    def receive(self) -> Replies:
        """Return the replies to the pending queries. An error yields an empty reply.

        Raises:
            BenchmarkError: the server closed the connection, or does not respond.
        """
        buffer = bytearray()
        while not buffer.endswith(_END_REPLY):
            try:
                chunk = self._socket.recv(1 << 18)
            except OSError as error:
                raise BenchmarkError(f"the server at {self.address} does not answer: {error}", "see its log") from error
            if not chunk:
                raise BenchmarkError(f"the server at {self.address} closed the connection", "see its log")
            buffer += chunk
        self.received += len(buffer)
        return dict(
            zip(self._pending, _split_replies(bytes(buffer[: -len(_END_REPLY)]), len(self._pending)), strict=True)
        )

    def query(self, *queries: Query) -> Replies:
        """Send queries, and return the replies."""
        self.send(queries)
        return self.receive()

    def client_bytes(self) -> int:
        """Return how many bytes other clients have sent to the server and received from it.

        Replication is subtracted. The server does not count the cluster bus in these numbers.
        """
        self.send(["INFO stats"])
        ours = self.sent + self.received  # the server counts this reply only after it was written
        stats = self.receive()["INFO stats"]
        total = info_field(stats, "total_net_input_bytes") + info_field(stats, "total_net_output_bytes")
        return (
            total
            - info_field(stats, "total_net_repl_input_bytes")
            - info_field(stats, "total_net_repl_output_bytes")
            - ours
        )

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


def info_field(text: bytes, name: str) -> int:
    """Return a number from an INFO reply, 0 if the reply does not have the field."""
    _, separator, rest = text.partition(f"\n{name}:".encode())
    return int(rest.partition(b"\r")[0]) if separator else 0


def _connect(address: Address, deadline: float) -> socket.socket:
    while True:
        try:
            sock = socket.create_connection((address.host, address.port), timeout=REPLY_SECONDS)
        except OSError as error:
            if time.monotonic() > deadline:
                raise BenchmarkError(f"nobody answers at {address}: {error}", "see the server's log") from error
            time.sleep(0.01)
        else:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return sock


def _split_replies(raw: bytes, count: int) -> list[bytes]:
    replies, offset = [], 0
    for _ in range(count):
        line = raw.index(b"\r\n", offset)
        kind, head, after = raw[offset : offset + 1], raw[offset + 1 : line], line + 2
        if kind == b"$":
            replies.append(raw[after : after + int(head)])
            offset = after + int(head) + 2
        elif kind == b"*":
            replies.append(raw[offset:])
            offset = len(raw)
        else:
            replies.append(b"" if kind == b"-" else head)
            offset = after
    return replies
