"""Opens the connections for key-by-key slot migration, and sends its SETSLOT commands."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import anyio

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.server_versions import replicates_setslot
from valkey_bootstrap.reconcile.connections.all_nodes import CLOSE_SECONDS
from valkey_bootstrap.reconcile.connections.base import NodeClient, RawCommand, Reply, ServerError, Unreachable
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.migrations import key_migration_conflict, migration_error
from valkey_bootstrap.reconcile.rules.views import NodeView

POOL_SIZE = 32
"""The number of connections that share the SETSLOTs for a primary that replicates them before it replies.

For any other primary one connection is best, because it writes nodes.conf once per batch of commands that it reads.
"""

REPLY_SECONDS = 90.0
"""The reply timeout, which allows for a server that is busy with large values."""

REPLICA_SECONDS = 20.0
"""Timeout for the replicas of a primary to acknowledge a SETSLOT."""


@dataclass(slots=True)
class MigrationConnection:
    """A connection dedicated to one slot migration, which would block other commands on a shared connection."""

    name: str
    client: NodeClient

    async def run(self, *commands: RawCommand, within: float = REPLY_SECONDS) -> Sequence[Reply]:
        """Run commands and return their replies, error replies included."""
        try:
            return await self.client.run_raw(*commands, within=within)
        except Unreachable as error:
            raise error.with_node(self.name) from error

    async def run_checked(self, commands: Sequence[RawCommand]) -> Sequence[Reply]:
        """Run commands, if there are any, and return their replies. Raises `NodeFailed` if one is refused."""
        if not commands:
            return ()
        replies = await self.run(*commands)
        for command, reply in zip(commands, replies, strict=True):
            self.check_reply(command, reply)
        return replies

    def check_reply(self, command: RawCommand, reply: Reply) -> None:
        if isinstance(reply, ServerError):
            command_line = " ".join(arg if isinstance(arg, str) else "KEY" for arg in command)
            raise migration_error(f"{self.name} rejected `{command_line}`: {reply.text}", self.name, reply.text)


@dataclass(frozen=True, slots=True)
class MigrationEndpoints:
    """The connections to the source and the target of a migration, and how the source reaches the target.

    Args:
        source, target: one general-purpose connection to each server.
        sender: a second connection to the source, for MIGRATE. While it is busy, the first one lists the next keys.
        source_pool, target_pool: the connections over which SETSLOTs are spread; see `run_setslots`.
        ids: node name -> node id.
        target_address: the address at which the source reaches the target.
        credentials: the credentials with which the source authenticates to the target.
    """

    source: MigrationConnection
    target: MigrationConnection
    sender: MigrationConnection
    source_pool: Sequence[MigrationConnection]
    target_pool: Sequence[MigrationConnection]
    ids: Mapping[str, str]
    target_address: Address
    credentials: Credentials = field(repr=False)


class MigrationConnector:
    """Opens connections to the nodes of a cluster. `nodes` is what they reported at the last poll."""

    def __init__(self, deployment: Deployment, nodes: Mapping[str, NodeView]) -> None:
        self._deployment = deployment
        self._nodes = nodes
        self.ids = {name: view.id for name, view in nodes.items()}

    @asynccontextmanager
    async def open_endpoints(self, source: str, target: str, concurrency: int = 1) -> AsyncIterator[MigrationEndpoints]:
        """Open the connections for one of `concurrency` migrations between two nodes, which share `POOL_SIZE`."""
        error = key_migration_conflict(source, target, self._nodes)
        if error:
            raise error
        address = next(node.addresses.meet for node in self._deployment.nodes if node.name == target)
        async with (
            self.open_pool(source, concurrency) as source_pool,
            self.open_pool(target, concurrency) as target_pool,
            self._connect(source) as sender,
        ):
            credentials = self._deployment.access.credentials
            yield MigrationEndpoints(
                source_pool[0], target_pool[0], sender, source_pool, target_pool, self.ids, address, credentials
            )

    @asynccontextmanager
    async def open_pool(self, name: str, concurrency: int = 1) -> AsyncIterator[list[MigrationConnection]]:
        """Open the connections that share the SETSLOTs for a node."""
        view = self._nodes[name]
        has_replicas = any(other.primary == view.id for other in self._nodes.values())
        size = POOL_SIZE // concurrency if has_replicas and replicates_setslot(view.flavor, view.version) else 1
        async with AsyncExitStack() as stack:
            yield [await stack.enter_async_context(self._connect(name)) for _ in range(size)]

    @asynccontextmanager
    async def _connect(self, name: str) -> AsyncIterator[MigrationConnection]:
        client = await self._deployment.access.connect(self._deployment.addresses[name])
        try:
            yield MigrationConnection(name, client)
        finally:
            with anyio.move_on_after(CLOSE_SECONDS, shield=True):
                await client.aclose()


def setslot_commands(slots: Iterable[int], *args: str) -> list[RawCommand]:
    """Return one SETSLOT for each slot, since the command takes only one slot."""
    return [("CLUSTER", "SETSLOT", str(slot), *args) for slot in slots]


async def run_setslots(pool: Sequence[MigrationConnection], commands: Sequence[RawCommand]) -> None:
    """Run SETSLOTs on one server, spread evenly over several connections.

    Since Valkey 8.0, a primary replies to a SETSLOT only after its replicas have acknowledged it, and blocks the
    connection until then (`clusterCommandSetSlot`). On a single connection, 128 SETSLOTs would take 128 round trips to
    the replicas.
    """
    parts = [commands[index :: len(pool)] for index in range(min(len(pool), len(commands)))]
    await run_concurrently(
        partial(_run_with_retries, connection, part) for connection, part in zip(pool, parts, strict=False)
    )


async def _run_with_retries(connection: MigrationConnection, commands: Sequence[RawCommand]) -> None:
    """Run SETSLOTs, and retry those that the replicas did not acknowledge in time.

    These fail with NOREPLICAS after 2 s (`CLUSTER_OPERATION_TIMEOUT`). The replicas may have run them by then, or run
    them later, which is harmless because SETSLOT is idempotent. A retry does not wait for replicas that have since
    disconnected.
    """
    deadline = anyio.current_time() + REPLICA_SECONDS
    while commands:
        timed_out = []
        for command, reply in zip(commands, await connection.run(*commands), strict=True):
            if "NOREPLICAS" in str(reply) and anyio.current_time() < deadline:
                timed_out.append(command)
            else:
                connection.check_reply(command, reply)
        commands = timed_out
