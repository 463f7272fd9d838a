"""Opens the connections for key-by-key slot migration, and sends its SETSLOT commands."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import anyio

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.server_versions import holds_setslot
from valkey_bootstrap.reconcile.clients import CLOSE_SECONDS
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.nodes import Credentials, NodeClient, RawCommand, Reply, ServerError, Unreachable
from valkey_bootstrap.reconcile.rules.migrations import lost_keys, move_failed
from valkey_bootstrap.reconcile.rules.views import NodeView

LANES = 32
"""The number of connections that share the SETSLOTs for a primary that replicates them before it replies.

For any other primary one connection is best, because it writes nodes.conf once per batch of commands that it reads.
"""

ANSWER_SECONDS = 90.0
"""The reply timeout, which allows for a server that is busy with large values."""

REPLICA_SECONDS = 20.0
"""Timeout for the replicas of a primary to acknowledge a SETSLOT."""


@dataclass(slots=True)
class MigrationConnection:
    """A connection dedicated to one slot migration, which would block other commands on a shared connection."""

    name: str
    client: NodeClient

    async def ask(self, *commands: RawCommand, within: float = ANSWER_SECONDS) -> Sequence[Reply]:
        """Run commands and return their replies, error replies included."""
        try:
            return await self.client.run_raw(*commands, within=within)
        except Unreachable as error:
            raise error.of(self.name) from error

    async def tell(self, commands: Sequence[RawCommand]) -> Sequence[Reply]:
        """Run commands, if there are any, and return their replies. Raises `NodeFailed` if one is refused."""
        if not commands:
            return ()
        replies = await self.ask(*commands)
        for command, reply in zip(commands, replies, strict=True):
            self.check(command, reply)
        return replies

    def check(self, command: RawCommand, reply: Reply) -> None:
        if isinstance(reply, ServerError):
            words = " ".join(word if isinstance(word, str) else "KEY" for word in command)
            raise move_failed(f"{self.name} refused `{words}`: {reply.text}", self.name, reply.text)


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
    giving: Sequence[MigrationConnection]
    taking: Sequence[MigrationConnection]
    ids: Mapping[str, str]
    meet: Address
    credentials: Credentials = field(repr=False)


class MigrationConnector:
    """Opens connections to the nodes of a cluster. `nodes` is what they reported at the last poll."""

    def __init__(self, deployment: Deployment, nodes: Mapping[str, NodeView]) -> None:
        self._deployment = deployment
        self._nodes = nodes
        self.ids = {name: view.id for name, view in nodes.items()}

    @asynccontextmanager
    async def between(self, source: str, target: str, side_by_side: int = 1) -> AsyncIterator[MigrationEndpoints]:
        """Open the connections for one of `concurrency` migrations between two nodes, which share `POOL_SIZE`."""
        error = lost_keys(source, target, self._nodes)
        if error:
            raise error
        meet = next(node.addresses.meet for node in self._deployment.nodes if node.name == target)
        async with (
            self.lanes(source, side_by_side) as giving,
            self.lanes(target, side_by_side) as taking,
            self._link(source) as sender,
        ):
            credentials = self._deployment.access.credentials
            yield MigrationEndpoints(giving[0], taking[0], sender, giving, taking, self.ids, meet, credentials)

    @asynccontextmanager
    async def lanes(self, name: str, side_by_side: int = 1) -> AsyncIterator[list[MigrationConnection]]:
        """Open the connections that share the SETSLOTs for a node."""
        view = self._nodes[name]
        followed = any(other.myself.primary == view.id for other in self._nodes.values())
        number = LANES // side_by_side if followed and holds_setslot(view.flavor, view.version) else 1
        async with AsyncExitStack() as stack:
            yield [await stack.enter_async_context(self._link(name)) for _ in range(number)]

    @asynccontextmanager
    async def _link(self, name: str) -> AsyncIterator[MigrationConnection]:
        client = await self._deployment.access.connect(self._deployment.addresses[name])
        try:
            yield MigrationConnection(name, client)
        finally:
            with anyio.move_on_after(CLOSE_SECONDS, shield=True):
                await client.aclose()


def setslot(slots: Iterable[int], *words: str) -> list[RawCommand]:
    """Return one SETSLOT for each slot, since the command takes only one slot."""
    return [("CLUSTER", "SETSLOT", str(slot), *words) for slot in slots]


async def tell_dealt(links: Sequence[MigrationConnection], commands: Sequence[RawCommand]) -> None:
    """Run SETSLOTs on one server, spread evenly over several connections.

    Since Valkey 8.0, a primary replies to a SETSLOT only after its replicas have acknowledged it, and blocks the
    connection until then (`clusterCommandSetSlot`). On a single connection, 128 SETSLOTs would take 128 round trips to
    the replicas.
    """
    parts = [commands[at :: len(links)] for at in range(min(len(links), len(commands)))]
    await run_concurrently(partial(_tell_patiently, link, part) for link, part in zip(links, parts, strict=False))


async def _tell_patiently(link: MigrationConnection, commands: Sequence[RawCommand]) -> None:
    """Run SETSLOTs, and retry those that the replicas did not acknowledge in time.

    These fail with NOREPLICAS after 2 s (`CLUSTER_OPERATION_TIMEOUT`). The replicas may have run them by then, or run
    them later, which is harmless because SETSLOT is idempotent. A retry does not wait for replicas that have since
    disconnected.
    """
    end = anyio.current_time() + REPLICA_SECONDS
    while commands:
        late = []
        for command, reply in zip(commands, await link.ask(*commands), strict=True):
            if "NOREPLICAS" in str(reply) and anyio.current_time() < end:
                late.append(command)
            else:
                link.check(command, reply)
        commands = late
