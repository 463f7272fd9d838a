"""Broken and hostile servers: each leads to one clear error in time, and cannot control the terminal."""

from __future__ import annotations

import re
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import anyio
import hiredis
import pytest
from anyio.abc import SocketAttribute, SocketStream
from packaging.version import Version

from tests.support.commands.real import Command
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.connections.base import POLL_COMMANDS
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.connections.resp import connector
from valkey_bootstrap.reconcile.rules.views import PollFailure

pytestmark = pytest.mark.servers

PIECE = b"x" * 65536
CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


@dataclass(frozen=True, slots=True)
class HostileReply:
    """The reply of a hostile server, and a part of the expected error.

    Args:
        message: a part of the error.
        first: the beginning of the reply.
        repeated: sent repeatedly, until the client disconnects.
        pause: seconds before each repetition.
    """

    message: str
    first: bytes = b""
    repeated: bytes = b""
    pause: float = 0

    def send(self, client: socket.socket) -> None:
        client.sendall(self.first)
        while self.repeated:
            time.sleep(self.pause)
            client.sendall(self.repeated)


LIMITS_NESTING = Version(hiredis.__version__) >= Version("3.5")
LATE = "does not respond in time"
HOSTILE_REPLIES = {
    "garbage": HostileReply("protocol error", bytes(range(7, 256)) * 20),
    "nothing": HostileReply(LATE, repeated=b"x", pause=60),
    "hangs up": HostileReply("connection closed"),
    "an endless string": HostileReply(LATE, b"$9999999999999\r\n", PIECE),
    "an endless line": HostileReply(LATE, b"+", PIECE),
    "endless errors": HostileReply("responds with", b"", b"-ERR no\r\n" * 5000),
    "a letter now and then": HostileReply(LATE, b"+", b"x", 0.3),
    "endless lists in lists": HostileReply("nesting" if LIMITS_NESTING else LATE, b"", b"*1\r\n" * 10000),
    "what controls a terminal": HostileReply(
        r"\x1b]0;title\x07\x1b[2J", b"-ERR \x1b]0;title\x07\x1b[2J\x9b31m\r\n" * len(POLL_COMMANDS)
    ),
    "the same in a value": HostileReply(
        "", b"$40\r\nserver_name:valkey\r\nvalkey_version:\x1b[2J\r\n\r\n" * len(POLL_COMMANDS)
    ),
}


@contextmanager
def hostile_server(reply: HostileReply) -> Iterator[str]:
    """Run a hostile server, and yield its address."""

    def handle_client(client: socket.socket) -> None:
        with client, suppress(OSError):
            client.recv(10000)
            reply.send(client)

    def serve() -> None:
        with suppress(OSError):
            while True:
                client, _ = listener.accept()
                threading.Thread(target=handle_client, args=(client,), daemon=True).start()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize("harm", HOSTILE_REPLIES)
async def test_a_hostile_server_is_not_a_node(harm: str) -> None:
    """All commands query servers this way."""
    with hostile_server(HOSTILE_REPLIES[harm]) as address:
        client = await connector()(Address.parse(address))
        try:
            with anyio.fail_after(20):
                view = await client.poll()
        finally:
            await client.aclose()
    assert isinstance(view, PollFailure), view
    assert HOSTILE_REPLIES[harm].message in view.reason
    assert not CONTROL.search(view.reason)


@pytest.mark.parametrize(
    "answer", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"SSH-2.0-server\r\n", b"*1\r\n$4\r\nPING\r\n"]
)
async def test_another_service_does_not_get_the_password(answer: bytes) -> None:
    """An announced address may reach another service through a tunnel."""
    received = bytearray()

    async def handle_client(client: SocketStream) -> None:
        async with client:
            with suppress(anyio.EndOfStream, anyio.BrokenResourceError):
                while True:
                    received.extend(await client.receive())
                    await client.send(answer)

    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener, anyio.create_task_group() as tasks:
        tasks.start_soon(listener.serve, handle_client)
        port = listener.extra(SocketAttribute.local_port)
        client = await connector(Credentials("secret"))(Address("127.0.0.1", port))
        view = await client.poll()
        tasks.cancel_scope.cancel()
    assert isinstance(view, PollFailure)
    assert b"PING" in received
    assert b"secret" not in received


@pytest.mark.sampled("what controls", "same in a value-verb0")
@pytest.mark.parametrize("verb", [("status",), ("doctor",), ("wait", "--timeout", 3), ("form", "127.0.0.1:1")])
@pytest.mark.parametrize("harm", HOSTILE_REPLIES)
def test_a_hostile_server(command: Command, harm: str, verb: tuple[str | int, ...]) -> None:
    with hostile_server(HOSTILE_REPLIES[harm]) as address:
        done = command(*verb, address)
    assert done.returncode in (4, 5, 6), (done.returncode, done.stderr)
    assert done.stderr.count("error: ") == 1
    assert HOSTILE_REPLIES[harm].message in done.stderr
    assert "Traceback" not in done.stderr
    assert not CONTROL.search(done.stdout + done.stderr), repr(done.stderr)
