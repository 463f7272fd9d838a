"""Connects to nodes, and makes the cluster clients that users get. No other module imports hiredis or redis-py.

This package sends commands to a certain node, needs error replies as values, and must see exactly what the server sent.
So it speaks RESP2 over a plain stream, and hiredis parses the replies. The clients of redis-py retry, follow
redirections and reshape replies, and importing any part of it takes longer than the rest of `status`.

RESP2 replies have the same form in every server version. RESP3 begins with HELLO, which old servers refuse.
"""

from __future__ import annotations

import asyncio
import os
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Literal

import anyio
import hiredis

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.text import harmless, mid_sentence
from valkey_bootstrap.reconcile.nodes import (
    Connect,
    Credentials,
    NodeClient,
    RawCommand,
    Reply,
    ServerError,
    Unreachable,
    harmless_reply,
)
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import parse_info

if TYPE_CHECKING:
    from redis.asyncio.cluster import RedisCluster
    from redis.cluster import RedisCluster as BlockingRedisCluster

SAVE_SECONDS = 3600.0
"""Seconds that a server may take to write a snapshot to its disk."""

PLAIN_SECONDS = 1.0
"""Seconds that a server may take to answer in plain text, after it did not answer in TLS."""

_INCOMPLETE = object()
"""What the parser returns until a whole reply has arrived."""

_BUFFER = 1 << 20

_LOGIN_ERRORS = ("NOAUTH ", "WRONGPASS ")


def connector(credentials: Credentials | None = None, *, timeout: float = 2.0) -> Connect:
    """Return the function that makes a client for a node. `timeout` is in seconds, to connect and for each reply."""
    known = credentials or Credentials()
    # All connections share one TLS context. Making it takes some milliseconds, or twenty if it has to read the
    # certificate authorities of the system.
    context = known.tls_context()

    async def connect(address: Address) -> NodeClient:
        return NodeConnection(address, known, timeout, context)

    return connect


class _Stream:
    """An open connection. It raises `OSError` if it is lost, and `hiredis.ProtocolError` if it gets no RESP."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self.writer = reader, writer
        # hiredis takes any value for an error reply, although its types ask for an exception.
        as_value: Any = _server_error
        self._parser = hiredis.Reader(
            replyError=as_value, encoding="utf-8", errors="surrogateescape", notEnoughData=_INCOMPLETE
        )
        self.last_reply: Reply = None

    async def send(self, commands: Iterable[RawCommand], seconds: float | None) -> None:
        await self.write(b"".join(map(_pack, commands)), seconds)

    async def write(self, packed: bytes, seconds: float | None) -> None:
        self.writer.write(packed)
        with anyio.fail_after(seconds):
            await self.writer.drain()

    async def line(self) -> bytes:
        """Return the next line that is not empty. A server sends empty ones while its replica has to wait."""
        while (line := await self._reader.readline()) == b"\n":
            pass
        if not line:
            raise ConnectionError("connection closed by server")
        return line.rstrip()

    async def piece(self, seconds: float) -> bytes:
        with anyio.fail_after(seconds):
            if not (data := await self._reader.read(_BUFFER)):
                raise ConnectionError("connection closed by server")
        return data

    async def receive(self, seconds: float | None, *, raw: bool = False) -> Reply:
        # Most replies have arrived already. A time limit for each would take as long as parsing it, which matters when
        # a million keys move.
        if (reply := self._parser.gets(not raw)) is _INCOMPLETE:
            with anyio.fail_after(seconds):
                while reply is _INCOMPLETE:
                    if not (data := await self._reader.read(65536)):
                        raise ConnectionError("connection closed by server")
                    self._parser.feed(data)
                    reply = self._parser.gets(not raw)
        self.last_reply = reply
        return reply


class NodeConnection(NodeClient):
    """Implements `NodeClient` for real servers."""

    def __init__(
        self, address: Address, credentials: Credentials, timeout: float, context: ssl.SSLContext | None = None
    ) -> None:
        self.address = address
        self._credentials, self._timeout, self._context = credentials, timeout, context
        self._stream: _Stream | None = None

    async def run(self, *commands: Command) -> Sequence[Reply]:
        return [harmless_reply(reply) for reply in await self._exchange(commands, self._timeout)]

    async def run_raw(self, *commands: RawCommand, within: float | None = None) -> Sequence[Reply]:
        try:
            with anyio.fail_after(self._timeout if within is None else within):
                return await self._exchange(commands, None, raw=True)
        except TimeoutError as error:
            raise self._no_answer() from error

    async def acknowledge(self) -> None:
        # Servers reply to the first command only if they refuse it. Then the reply to PING is not read, and the
        # connection is closed.
        [reply] = await self._exchange([("REPLCONF", "GETACK", "*"), ("PING",)], self._timeout, unanswered=1)
        if isinstance(reply, ServerError):
            await self.aclose()

    async def aclose(self) -> None:
        if self._stream is not None:
            # An orderly end of TLS waits for the server, and the event loop may end before that.
            self._stream.writer.transport.abort()
            self._stream = None

    async def run_packed(self, pieces: Iterable[bytes], count: int, *, within: float) -> Sequence[Reply]:
        """Do what `run_raw` does for `count` commands that are encoded already, and need not be in memory at once."""
        async with self._opened(within) as stream:
            for piece in pieces:
                await stream.write(piece, within)
            return [await stream.receive(within, raw=True) for _ in range(count)]

    async def snapshot(
        self, write: Callable[[bytes], Awaitable[None]], begun: Callable[[], None], seconds: float
    ) -> None:
        """Receive the server's data as an RDB file, as a replica would. `begun` is called at the moment it shows."""
        (info,) = await self.run(("INFO", "server"))
        version = parse_info(str(info)).get("valkey_version", "")
        # Without `eof` the server would write the file to its own disk. Without its version, it would send an older
        # format, and break off at a value that this format lacks. Servers that do not know an option refuse it.
        await self.run(("REPLCONF", "capa", "eof"), ("REPLCONF", "rdb-only", "1"), ("REPLCONF", "version", version))
        async with self._opened(seconds) as stream:
            await stream.send([("PSYNC", "?", "-1")], seconds)
            with anyio.fail_after(seconds):
                answer = await stream.line()
            if answer.startswith(b"+"):
                begun()
                # A server that writes the file to its disk first announces it only afterwards.
                with anyio.fail_after(max(seconds, SAVE_SECONDS)):
                    answer = await stream.line()
            if not (announced := re.fullmatch(rb"\$(?:EOF:(.{40})|(\d+))", answer)):
                reason = harmless(answer.decode(errors="replace").removeprefix("-"))
                hint = "the user needs the permissions +psync and +replconf, and a replica its primary"
                raise Unreachable(f"{self.address} sends no snapshot: {reason}", code="refused", hint=hint)
            # The end is known by a mark, or by the size.
            mark, left, last = announced[1] or b"", int(announced[2] or 0), b""
            while left > 0 or last != mark:
                data = await stream.piece(seconds)
                data, left = last + data, left - len(data)
                cut = max(0, len(data) - len(mark))
                last = data[cut:]
                await write(data[:cut])
        await self.aclose()

    async def _exchange(
        self, commands: Sequence[RawCommand], seconds: float | None, *, raw: bool = False, unanswered: int = 0
    ) -> list[Reply]:
        """Send commands, and return their replies. `seconds` is the time limit for each reply."""
        if not commands:
            return []
        async with self._opened(seconds) as stream:
            await stream.send(commands, seconds)
            replies = []
            for _ in range(len(commands) - unanswered):
                replies.append(reply := await stream.receive(seconds, raw=raw))
                if isinstance(reply, ServerError) and reply.text.startswith(_LOGIN_ERRORS):
                    raise self._login_refused(reply)
        return replies

    @asynccontextmanager
    async def _opened(self, seconds: float | None) -> AsyncIterator[_Stream]:
        """Provide the connection. If the block fails, close it, and raise `Unreachable` for errors of the network."""
        try:
            yield self._stream or await self._connect(seconds)
        except BaseException as error:
            # Also after a cancellation: the next command must not take the missing replies for its own.
            lost = self._stream
            await self.aclose()
            if isinstance(error, TimeoutError):
                raise await self._why_late(connected=lost is not None) from error
            # Host names and ports that cannot exist raise the last two.
            if isinstance(error, OSError | hiredis.ProtocolError | UnicodeError | OverflowError):
                raise self._why_lost(error, lost.last_reply if lost else None) from error
            raise

    async def _connect(self, seconds: float | None) -> _Stream:
        with anyio.fail_after(self._timeout):
            opened = await asyncio.open_connection(
                self.address.host, self.address.port, ssl=self._context, limit=_BUFFER
            )
            self._stream = stream = _Stream(*opened)
        user, password = self._credentials.username, self._credentials.password
        if user or password:
            # Through a tunnel, an announced address may lead to another program, which must not get the password.
            await stream.send([("PING",)], seconds)
            if (answer := await stream.receive(seconds)) != "PONG" and not isinstance(answer, ServerError):
                raise Unreachable(f"{self.address} is no Valkey server, so it does not get the password")
            await stream.send([("AUTH", *([user] if user else []), password or "")], seconds)
            if (answer := await stream.receive(seconds)) != "OK":
                raise self._login_refused(answer)
        return stream

    def _login_refused(self, reply: Reply) -> Unreachable:
        text = harmless(str(reply))
        reason = text.partition(" ")[2] if text.startswith(_LOGIN_ERRORS) else text
        return Unreachable(f"{self.address} refuses the login: {mid_sentence(reason)}", code="login-failed")

    def _no_answer(self) -> Unreachable:
        return Unreachable(f"{self.address} does not answer in time", code="no-answer")

    async def _why_late(self, *, connected: bool) -> Unreachable:
        if self._credentials.tls:
            plain = await _try_plain_text(self.address)
            if plain == "answered":
                return Unreachable(f"{self.address} answers in plain text, not in TLS", code="tls")
            # The system accepts connections for a frozen server, which then does not finish the handshake.
            connected = connected or plain == "connected"
        if not connected:
            # Something drops what is sent there, or the machine is off.
            return Unreachable(f"{self.address} accepts no connection in time", code="no-connection")
        return self._no_answer()

    def _why_lost(self, error: Exception, last_reply: Reply) -> Unreachable:
        # A server that refuses a client sends the reason, and then closes the connection.
        refusal = last_reply.text if isinstance(last_reply, ServerError) else ""
        if refusal.startswith("DENIED"):
            text = f"{self.address} is in protected mode: it accepts only clients on its own machine"
            return Unreachable(text, code="protected")
        if "max number of clients" in refusal:
            return Unreachable(f"{self.address} accepts no more clients: `maxclients` is reached", code="full")
        if isinstance(error, ssl.SSLCertVerificationError):
            reason = mid_sentence(error.verify_message)
            return Unreachable(f"{self.address} shows a certificate that is not accepted: {reason}", code="certificate")
        demanded = isinstance(error, ssl.SSLError) and "CERTIFICATE_REQUIRED" in str(error.reason)
        lacking = self._credentials.tls and not self._credentials.certificate
        if demanded or (lacking and isinstance(error, ConnectionResetError)):
            # The server sends a TLS alert and closes the connection. Chance decides which of the two is noticed first.
            text = f"{self.address} closes the connection: it may require a client certificate (--tls-cert, --tls-key)"
            return Unreachable(text)
        if isinstance(error, ssl.SSLError):
            return Unreachable(f"{self.address} does not answer in TLS", code="tls")
        return Unreachable(f"{self.address} cannot be reached: {_plain(error)}")


def _pack(command: RawCommand) -> bytes:
    # Python decodes command line arguments that are not UTF-8 into surrogates. These become the original bytes again.
    words = [word if isinstance(word, bytes) else word.encode(errors="surrogateescape") for word in command]
    return b"*%d\r\n%b" % (len(words), b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words]))


def _server_error(text: str) -> ServerError:
    """Return an error reply with its code ("NOPERM", "MOVED"). The general code "ERR" says nothing, and is left out."""
    return ServerError(harmless(text.removeprefix("ERR ").lstrip()))


def _plain(error: Exception) -> str:
    """Return the text of a connection error without its number and the address."""
    if isinstance(error, OSError) and error.errno:
        # asyncio has its own text for a refused connection, so the system's text is looked up by number. Errors of
        # the name resolver have negative numbers, which the system does not know.
        return (os.strerror(error.errno) if error.errno > 0 else error.strerror or str(error)).lower()
    # The error has no text if the server hangs up during the TLS handshake.
    return mid_sentence(harmless(str(error))) or "connection reset by peer"


async def _try_plain_text(address: Address) -> Literal["not connected", "connected", "answered"]:
    """Return how far a PING gets. A server without TLS takes a handshake for the beginning of a command, and waits."""
    connected = False
    with anyio.move_on_after(PLAIN_SECONDS), suppress(OSError, anyio.EndOfStream, anyio.BrokenResourceError):
        async with await anyio.connect_tcp(address.host, address.port) as stream:
            connected = True
            await stream.send(b"PING\r\n")
            if (await stream.receive(100)).startswith((b"+PONG", b"-")):
                return "answered"
    return "connected" if connected else "not connected"


def cluster_client(addresses: Iterable[Address], **options: Any) -> RedisCluster:
    from redis.asyncio.cluster import ClusterNode, RedisCluster

    nodes = [ClusterNode(each.host, each.port) for each in addresses]
    # Otherwise redis-py reads its own version from disk for CLIENT SETINFO, which blocks the event loop.
    return RedisCluster(**({"startup_nodes": nodes, "driver_info": None} | options))


def blocking_cluster_client(addresses: Iterable[Address], **options: Any) -> BlockingRedisCluster:
    from redis.cluster import ClusterNode, RedisCluster

    nodes = [ClusterNode(each.host, each.port) for each in addresses]  # type: ignore[no-untyped-call]
    return RedisCluster(**({"startup_nodes": nodes} | options))
