"""In-memory servers, and a client that connects to them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import anyio.lowlevel

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.server_versions import replicates_setslot
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.planning.spec_fields import BUS_OFFSET
from valkey_bootstrap.reconcile.connections.base import (
    Connect,
    NodeClient,
    RawCommand,
    Reply,
    ServerError,
    Unreachable,
    convert_strings,
    decode_reply,
    escape_reply,
)
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.redaction import escape_control_chars
from valkey_bootstrap.testing.command_handlers import FAKE_SERVER, FakeServer, handle_command
from valkey_bootstrap.testing.simulation import Refused, Simulation
from valkey_bootstrap.testing.users import can_authenticate

_UNBLOCKED = "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)"


class FakeServers:
    """A collection of in-memory servers, indexed by name. `connect` returns clients for them.

    ``journal`` records every command sent, with the server's name. ``names`` maps host names to IP addresses.
    """

    def __init__(self, server: ServerInfo = FAKE_SERVER) -> None:
        self.server = server
        self.simulation = Simulation(server)
        self.journal: list[tuple[str, Command]] = []
        self.names = {"localhost": "127.0.0.1"}
        self._servers: dict[str, FakeServer] = {}
        self._polls_left = 0

    def __getitem__(self, name: str) -> FakeServer:
        return self._servers[name]

    def __iter__(self) -> Iterator[FakeServer]:
        return iter(self._servers.values())

    def add(
        self, name: str, address: Address, *, bus_port: int = 0, settings: Mapping[str, str] | None = None
    ) -> FakeServer:
        """Start an empty server."""
        self.simulation.add(name, address, bus_port or address.port + BUS_OFFSET)
        self._servers[name] = FakeServer(name, address, self.server.flavor, self.server.version, dict(settings or {}))
        return self._servers[name]

    def remove(self, name: str) -> None:
        """Stop a server and delete its data. Do nothing if there is no such server."""
        if self._servers.pop(name, None) is not None:
            self.simulation.remove(name)

    def running(self, name: str) -> bool:
        """Return whether a server is running. A paused server counts as running."""
        return name in self._servers and self.simulation.nodes[name].up

    def hold_gossip(self, *, looks: int) -> None:
        """Delay all gossip until the servers have handled a total of `looks` ``CLUSTER NODES`` queries."""
        self._polls_left = looks
        self.simulation.held = looks > 0

    async def connect(self, address: Address) -> NodeClient:
        """Connect to a server without credentials. This implements `Connect` of `reconcile.connections.base`."""
        return FakeClient(self, address, Credentials())

    def connector(self, credentials: Credentials) -> Connect:
        """Return a function that connects to servers with these credentials."""

        async def connect(address: Address) -> NodeClient:
            return FakeClient(self, address, credentials)

        return connect

    def listening_at(self, address: Address) -> FakeServer | None:
        """Return the running server at an address, or None."""
        resolved = Address(self.names.get(address.host, address.host), address.port)
        return next((server for server in self if server.address == resolved and self.running(server.name)), None)

    def reach(self, address: Address, credentials: Credentials) -> FakeServer:
        """Return the server at an address, or raise `Unreachable` as a `NodeClient` does."""
        server = self.listening_at(address)
        if server is None:
            raise Unreachable(f"{address} cannot be reached: connection refused")
        if server.paused or server.hangs:
            raise Unreachable(f"{address} does not respond in time", code="no-answer")
        user = credentials.username or "default"
        password = credentials.password
        if user not in server.users or not can_authenticate(server.rules_of(user), password):
            raise Unreachable(f"{address} rejects the credentials: Authentication required.", code="login-failed")
        if password and user == "default" and not server.passwords:
            message = "AUTH <password> called without any password configured for the default user."
            raise Unreachable(f"{address} rejects the credentials: {message}", code="login-failed")
        return server

    def answer(self, server: FakeServer, command: Command) -> Reply:
        self.journal.append((server.name, command))
        if command == ("MULTI",):
            server.queue = []
            return "OK"
        if command == ("EXEC",) and server.queue is not None:
            queue = server.queue
            server.queue = None
            return [self._execute(server, queued) for queued in queue]
        if server.queue is not None:
            server.queue.append(command)
            return "QUEUED"
        return self._execute(server, command)

    def waits_for_replicas(self, server: FakeServer, commands: Sequence[Command]) -> bool:
        """Return whether a server delays its reply until its replicas have received one of these commands."""
        if not replicates_setslot(server.flavor, server.version) or not any(
            "SETSLOT" in command for command in commands
        ):
            return False
        node = self.simulation.nodes[server.name]
        return node.primary is None and any(other.primary == node.id for other in self.simulation.nodes.values())

    def _execute(self, server: FakeServer, command: Command) -> Reply:
        error = server.refusal(command)
        if error is not None:
            return ServerError(error)
        try:
            return handle_command(self.simulation, server, command)
        except Refused as refused:
            return ServerError(escape_control_chars(str(refused).replace("\r", " ")))
        finally:
            if command == ("CLUSTER", "NODES") and self._polls_left:
                self.hold_gossip(looks=self._polls_left - 1)


class FakeClient(NodeClient):
    """A client for one address of `FakeServers`."""

    def __init__(self, servers: FakeServers, address: Address, credentials: Credentials) -> None:
        self.address = address
        self._servers = servers
        self._credentials = credentials
        self._peer: FakeServer | None = None

    async def run(self, *commands: Command) -> Sequence[Reply]:
        return [escape_reply(reply) for reply in await self.send(*commands)]

    async def send(self, *commands: Command) -> Sequence[Reply]:
        """Send commands and return the server's replies unmodified. All of this client's commands go through here."""
        await anyio.lowlevel.checkpoint()
        peer = self._servers.listening_at(self.address)
        if self.verify_route is not None and (peer is None or peer is not self._peer):
            await self.verify_route()
        if peer is not None and peer is not self._peer:
            await self._verify_connection()
        self._peer = peer
        if len(commands) == 1 and commands[0][0] == "AUTH":
            return [self._authenticate(commands[0][-1])]
        server = self._servers.reach(self.address, self._credentials)
        # If the connection was lost before EXEC, the server has dropped the transaction.
        server.queue = None
        waits = self._servers.waits_for_replicas(server, commands)
        # A server reads all commands of a pipeline together, so gossip arrives either before or after them.
        with self._servers.simulation.busy():
            if waits and self._servers.simulation.nodes[server.name].primary is not None:
                # Gossip arrived while the first command was blocked. The server replies only to that one, and then
                # closes the connection.
                if len(commands) > 1:
                    raise Unreachable(f"{self.address} cannot be reached: connection closed by server", cause="closed")
                return [ServerError(_UNBLOCKED)]
            return [self._servers.answer(server, command) for command in commands]

    async def _verify_connection(self) -> None:
        async def query(command: Command) -> Reply:
            server = self._servers.reach(self.address, self._credentials)
            server.queue = None
            return self._servers.answer(server, command)

        if self.verify_peer is not None:
            await self.verify_peer()
        if self.verify_member is not None:
            await self.verify_member(query)

    def _authenticate(self, password: str) -> Reply:
        """Switch to this password if the server requires it. A passwordless server accepts any for a named user."""
        with suppress(Unreachable):
            self._servers.reach(self.address, self._credentials)
            return "OK"
        credentials = replace(self._credentials, password=password)
        self._servers.reach(self.address, credentials)
        self._credentials = credentials
        return "OK"

    async def run_raw(self, *commands: RawCommand, within: float | None = None) -> Sequence[Reply]:
        decoded = [tuple(map(decode_reply, command)) for command in commands]
        return [_encode_reply(reply) for reply in await self.send(*decoded)]

    async def acknowledge(self) -> None:
        """Only ping the server, since fake replicas receive writes immediately."""
        await self.run(("PING",))

    async def aclose(self) -> None:
        """Do nothing: there is no connection to close."""


def _encode_reply(reply: Reply) -> Reply:
    return convert_strings(reply, str, lambda text: text.encode(errors="surrogateescape"))
