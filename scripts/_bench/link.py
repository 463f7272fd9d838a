"""A low-overhead server connection that counts every byte."""

from __future__ import annotations

import socket
import time
from collections.abc import Mapping, Sequence
from typing import Literal

from scripts._bench.failures import Failure
from valkey_bootstrap.planning.addressing import Address

Question = Literal["CLUSTER INFO", "INFO replication", "INFO stats", "CLUSTER NODES", "PING", "CLUSTER SLOTS"]
Answers = Mapping[Question, bytes]

_END = b"ECHO witness\r\n"
_ENDED = b"$7\r\nwitness\r\n"
ANSWER_SECONDS = 20.0


class Link:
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
        self._socket = _connected(address, time.monotonic() + within)
        self._asked: Sequence[Question] = ()

    def send(self, questions: Sequence[Question]) -> None:
        """Send each query once. CLUSTER SLOTS must come last, since its reply has no length prefix."""
        self._asked = questions
        message = b"".join(f"{question}\r\n".encode() for question in questions) + _END
        self.sent += len(message)
        self._socket.sendall(message)

    def receive(self) -> Answers:
        """Return the replies to the pending queries. An error yields an empty reply.

        Raises:
            BenchmarkError: the server closed the connection, or does not respond.
        """
        buffer = bytearray()
        while not buffer.endswith(_ENDED):
            try:
                piece = self._socket.recv(1 << 18)
            except OSError as error:
                raise Failure(f"the server at {self.address} does not answer: {error}", "see its log") from error
            if not piece:
                raise Failure(f"the server at {self.address} closed the connection", "see its log")
            buffer += piece
        self.received += len(buffer)
        return dict(zip(self._asked, _split(bytes(buffer[: -len(_ENDED)]), len(self._asked)), strict=True))

    def ask(self, *questions: Question) -> Answers:
        """Send queries, and return the replies."""
        self.send(questions)
        return self.receive()

    def client_bytes(self) -> int:
        """Return how many bytes other clients have sent to the server and received from it.

        Replication is subtracted. The server does not count the cluster bus in these numbers.
        """
        self.send(["INFO stats"])
        ours = self.sent + self.received  # the server counts this reply only after it was written
        stats = self.receive()["INFO stats"]
        total = field(stats, "total_net_input_bytes") + field(stats, "total_net_output_bytes")
        return total - field(stats, "total_net_repl_input_bytes") - field(stats, "total_net_repl_output_bytes") - ours

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


def field(text: bytes, name: str) -> int:
    """Return a number from an INFO reply, 0 if the reply does not have the field."""
    _, found, rest = text.partition(f"\n{name}:".encode())
    return int(rest.partition(b"\r")[0]) if found else 0


def _connected(address: Address, end: float) -> socket.socket:
    while True:
        try:
            made = socket.create_connection((address.host, address.port), timeout=ANSWER_SECONDS)
        except OSError as error:
            if time.monotonic() > end:
                raise Failure(f"nobody answers at {address}: {error}", "see the server's log") from error
            time.sleep(0.01)
        else:
            made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return made


def _split(raw: bytes, count: int) -> list[bytes]:
    answers, at = [], 0
    for _ in range(count):
        line = raw.index(b"\r\n", at)
        kind, head, after = raw[at : at + 1], raw[at + 1 : line], line + 2
        if kind == b"$":
            answers.append(raw[after : after + int(head)])
            at = after + int(head) + 2
        elif kind == b"*":
            answers.append(raw[at:])
            at = len(raw)
        else:
            answers.append(b"" if kind == b"-" else head)
            at = after
    return answers
