"""Moves slots key by key, for servers without atomic slot migration: Valkey before 9.0, and Redis.

Slots move in chunks, in three steps:

1. Open the slots: the target imports them, and the source migrates them (`SETSLOT IMPORTING` and `MIGRATING`).
2. Send their keys from the source to the target (`MIGRATE`).
3. Close the slots: the target becomes their owner (`SETSLOT NODE`).

Each step is idempotent, so an interrupted chunk can be resumed from any point. `rules/open_slots.py` decides how to
repair slots that a killed command left open.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Literal

import anyio
from anyio.streams.memory import MemoryObjectReceiveStream, MemoryObjectSendStream

from valkey_bootstrap.concurrency import run_concurrently, run_shielded
from valkey_bootstrap.errors import BootstrapError, NodeFailed
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.slots import slots_text
from valkey_bootstrap.reconcile.connections.base import RawCommand, Reply, ServerError
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.migration.endpoints import (
    MigrationConnection,
    MigrationConnector,
    MigrationEndpoints,
    run_setslots,
    setslot_commands,
)
from valkey_bootstrap.reconcile.rules.batches import (
    INITIAL_BATCH_KEYS,
    MAX_BATCH_BYTES,
    MAX_BATCH_COMMANDS,
    MAX_BATCH_KEYS,
    adjust_batch_size,
    keys_per_command,
    sample_indexes,
)
from valkey_bootstrap.reconcile.rules.migrations import migration_error
from valkey_bootstrap.reconcile.rules.views import parse_info

CHUNK_SLOTS = 128
"""The number of slots opened together. A server reads their SETSLOTs in one batch, and writes nodes.conf once."""

CONCURRENT_CHUNKS = 2
"""The number of chunks in flight per source. While one is opened or closed, the source sends the other's keys."""

LOOKAHEAD_KEYS = 4000
"""The approximate number of keys listed in one round trip."""

GOSSIP_SECONDS = 10.0
"""How long a source or a target may refuse keys because it does not know the owner of every slot."""

_GOSSIP_POLL_SECONDS = 0.1

MIGRATE_SECONDS = 3.0
"""The MIGRATE timeout for an unresponsive target. The source serves no clients while it waits."""

SLOW_MIGRATE_SECONDS = 60.0
"""The MIGRATE timeout for a target that has just replied to PING, and so is only busy with a large value."""

FINISH_SECONDS = 5.0
"""The grace period for finishing the current chunk after this command was interrupted."""

STRAY_BATCH_KEYS = 100
"""The number of keys that `move_keys_to_owner` sends in one MIGRATE."""

_TIMEOUT_INDEX = 5
"""The position of the timeout in ``MIGRATE host port key database timeout``. The options follow it."""

KeyProgressCallback = Callable[[int, int], None]
"""Called with the numbers of slots and keys migrated since the last call."""


async def move_keys(
    connector: MigrationConnector,
    source: str,
    target: str,
    slots: Sequence[int],
    on_progress: KeyProgressCallback,
    *,
    max_slots: int | None = None,
) -> None:
    """Move slots from one primary to another, with at most `max_slots` of them open at a time."""
    max_open = max_slots or CONCURRENT_CHUNKS * CHUNK_SLOTS
    concurrency = min(CONCURRENT_CHUNKS, max_open)
    chunks = batched(slots, min(CHUNK_SLOTS, max_open // concurrency))
    async with AsyncExitStack() as stack:
        all_endpoints = [
            await stack.enter_async_context(connector.open_endpoints(source, target, concurrency))
            for _ in range(concurrency)
        ]
        await run_concurrently(
            partial(KeyMigrator(endpoints, on_progress, concurrency).run, chunks) for endpoints in all_endpoints
        )


async def is_replica(connection: MigrationConnection) -> bool:
    (info,) = await connection.run_checked([("INFO", "replication")])
    return parse_info(info.decode()).get("role") == "slave"


def batched(items: Iterable[int], size: int) -> Iterator[tuple[int, ...]]:
    iterator = iter(items)
    while batch := tuple(islice(iterator, size)):
        yield batch


async def count_keys(connection: MigrationConnection, slots: Sequence[int]) -> dict[int, int]:
    """Return a node's key count for each slot, omitting empty slots."""
    replies = await connection.run_checked([("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in slots])
    return {slot: int(count) for slot, count in zip(slots, replies, strict=True) if count}


def _key_size(reply: Reply) -> int:
    """Return the size of a key from the reply to MEMORY USAGE."""
    if not isinstance(reply, ServerError):
        return int(reply or 0)
    # The source redirects an expired key to the target. Other errors leave the size unknown.
    return 0 if reply.text.startswith("ASK ") else MAX_BATCH_BYTES


def migrate_command(address: Address, credentials: Credentials, keys: Sequence[bytes]) -> Sequence[bytes]:
    """Build a MIGRATE command without its timeout, which `with_timeout` adds. The arguments contain the password.

    The target rejects a key that it already has (BUSYKEY). REPLACE is added only when retrying after an error
    (`with_replace`), because using it for all keys costs both servers an eighth of their time.
    """
    auth: tuple[str, ...] = ()
    if credentials.password is not None:
        auth = ("AUTH", credentials.password)
        if credentials.username is not None:
            auth = ("AUTH2", credentials.username, credentials.password)
    args = ("MIGRATE", address.host, str(address.port), "", "0", "", *auth, "KEYS")
    return [*(arg.encode() for arg in args), *keys]


def with_timeout(command: Sequence[bytes], seconds: float) -> RawCommand:
    """Return a MIGRATE that fails if the target does not respond within `seconds`."""
    args = list(command)
    args[_TIMEOUT_INDEX] = b"%d" % (seconds * 1000)
    return args


def with_replace(command: Sequence[bytes]) -> Sequence[bytes]:
    """Return a MIGRATE that overwrites keys that the target already has."""
    args = list(command)
    args.insert(_TIMEOUT_INDEX + 1, b"REPLACE")
    return args


@dataclass(slots=True)
class _MigrateBatch:
    """The MIGRATE commands that are sent in one round trip."""

    commands: list[Sequence[bytes]] = field(default_factory=list)
    slots: list[int] = field(default_factory=list)
    keys: int = 0
    fill_ratio: float = 0.0
    """How full the batch is. At 1, it has reached the key limit for one round trip."""

    def add(self, slot: int, command: Sequence[bytes], keys: int, max_keys: int) -> None:
        """Add a command that sends keys of a slot. `max_keys` is the limit per round trip for keys of this size."""
        self.commands.append(command)
        self.slots.append(slot)
        self.keys += keys
        self.fill_ratio += keys / max_keys

    @property
    def full(self) -> bool:
        return self.fill_ratio >= 1 or len(self.commands) >= MAX_BATCH_COMMANDS


@dataclass(slots=True)
class _SlotChunk:
    """Slots that move together, and their next step."""

    slots: Sequence[int]
    stage: Literal["open", "drain", "close"] = "open"


@dataclass(slots=True)
class KeyMigrator:
    """Moves slots from one primary to another, chunk by chunk."""

    endpoints: MigrationEndpoints
    on_progress: KeyProgressCallback
    concurrency: int
    """The number of `KeyMigrator` objects that share the source, including this one."""
    _batch_size: int = INITIAL_BATCH_KEYS

    async def run(self, chunks: Iterator[Sequence[int]]) -> None:
        """Move chunks of slots until none is left. Several `KeyMigrator` objects can share one iterator.

        After a cancellation, the current chunk gets `FINISH_SECONDS` to complete. Unfinished slots stay open, and
        usable by clients, until `finish_pending_moves` in `move_slots.py` completes them.
        """
        for slots in chunks:
            chunk = _SlotChunk(slots)
            try:
                await self._migrate_chunk(chunk)
            except Exception:
                raise
            except BaseException:
                await run_shielded(partial(self._finish, chunk))
                raise

    async def _finish(self, chunk: _SlotChunk) -> None:
        with anyio.move_on_after(FINISH_SECONDS), suppress(BootstrapError):
            await self._migrate_chunk(chunk)

    async def _migrate_chunk(self, chunk: _SlotChunk) -> None:
        if chunk.stage == "open":
            await self._open(chunk.slots)
            chunk.stage = "drain"
        if chunk.stage == "drain":
            await self._drain(chunk.slots)
            chunk.stage = "close"
        await self._close(chunk.slots)
        self.on_progress(len(chunk.slots), 0)

    async def _open(self, slots: Sequence[int]) -> None:
        # Target first: until it imports the slots, it bounces redirected clients back to the source.
        endpoints = self.endpoints
        await run_setslots(
            endpoints.target_pool, setslot_commands(slots, "IMPORTING", endpoints.ids[endpoints.source.name])
        )
        await run_setslots(
            endpoints.source_pool, setslot_commands(slots, "MIGRATING", endpoints.ids[endpoints.target.name])
        )

    async def _close(self, slots: Sequence[int]) -> None:
        # Target first: if this command is then killed, the target owns the slots and broadcasts that. In the reverse
        # order, no node would own them.
        endpoints = self.endpoints
        commands = setslot_commands(slots, "NODE", endpoints.ids[endpoints.target.name])
        await run_setslots(endpoints.target_pool, commands)
        # The target immediately broadcasts that it is the new owner (`clusterCommandSetSlot`). A source that has lost
        # its last slot automatically becomes a replica of the target, and rejects further SETSLOTs. It replies
        # UNBLOCKED to those still waiting for its replicas, and closes their connections
        # (`disconnectAllBlockedClients`). In both cases it knows the new owner, and has no open slot.
        try:
            await run_setslots(endpoints.source_pool, commands)
        except NodeFailed:
            if not await is_replica(endpoints.sender):
                raise

    async def _drain(self, slots: Sequence[int]) -> None:
        counts = await count_keys(self.endpoints.source, slots)
        while counts:
            await self._sweep(counts)
            before = counts
            counts = await count_keys(self.endpoints.source, tuple(before))
            if counts == before:
                stuck = slots_text(counts)
                raise migration_error(
                    f"{self.endpoints.source.name} still has keys in {stuck}, but does not list them:"
                    " they have expired but have not been deleted",
                    self.endpoints.source.name,
                    f"still has keys in {stuck}",
                )

    async def _sweep(self, counts: Mapping[int, int]) -> None:
        """Send up to `MAX_BATCH_KEYS` of the keys that the source currently has in each slot."""
        send_stream, receive_stream = anyio.create_memory_object_stream[_MigrateBatch](1)
        await run_concurrently(
            [partial(self._produce_batches, counts, send_stream), partial(self._send_batches, receive_stream)]
        )

    async def _produce_batches(self, counts: Mapping[int, int], batches: MemoryObjectSendStream[_MigrateBatch]) -> None:
        with batches:
            batch = _MigrateBatch()
            for group in _group_slots(counts):
                async for slot, keys, sizes in self._list_keys(group):
                    rest = keys
                    while rest:
                        max_keys = keys_per_command(sizes, self._batch_size)
                        batch_keys, rest = rest[:max_keys], rest[max_keys:]
                        command = migrate_command(self.endpoints.target_address, self.endpoints.credentials, batch_keys)
                        batch.add(slot, command, len(batch_keys), max_keys)
                        if batch.full:
                            await batches.send(batch)
                            batch = _MigrateBatch()
            if batch.commands:
                await batches.send(batch)

    async def _list_keys(self, group: Mapping[int, int]) -> AsyncIterator[tuple[int, list[bytes], list[int]]]:
        """Yield each slot with its keys, and the memory usage in bytes of a sample of these keys."""
        source = self.endpoints.source
        key_lists = await source.run_checked(
            [("CLUSTER", "GETKEYSINSLOT", str(slot), str(min(count, MAX_BATCH_KEYS))) for slot, count in group.items()]
        )
        sampled = [[keys[index] for index in sample_indexes(len(keys))] for keys in key_lists]
        replies = await source.run(*(("MEMORY", "USAGE", key) for keys in sampled for key in keys))
        sizes = iter(map(_key_size, replies))
        for slot, keys, sample in zip(group, key_lists, sampled, strict=True):
            yield slot, keys, list(islice(sizes, len(sample)))

    async def _send_batches(self, batches: MemoryObjectReceiveStream[_MigrateBatch]) -> None:
        with batches:
            async for batch in batches:
                started_at = anyio.current_time()
                commands = [with_timeout(command, MIGRATE_SECONDS) for command in batch.commands]
                replies = await self.endpoints.sender.run(*commands)
                # The source runs the commands of all its migrators serially, so the elapsed time includes theirs.
                elapsed = (anyio.current_time() - started_at) / self.concurrency
                for slot, command, reply in zip(batch.slots, batch.commands, replies, strict=True):
                    if isinstance(reply, ServerError):
                        await self._retry_migrate(slot, command, reply)
                self._batch_size = adjust_batch_size(self._batch_size, batch.keys, elapsed)
                self.on_progress(0, batch.keys)

    async def _retry_migrate(self, slot: int, command: Sequence[bytes], error: ServerError) -> None:
        """Retry a failed MIGRATE if the error is recoverable. Otherwise raise `NodeFailed`."""
        sender = self.endpoints.sender
        target = self.endpoints.target
        # A node may learn that another source has become a replica before it learns who owns its last slots.
        deadline = anyio.current_time() + GOSSIP_SECONDS
        while "CLUSTERDOWN" in error.text and anyio.current_time() < deadline:
            await anyio.sleep(_GOSSIP_POLL_SECONDS)
            (reply,) = await sender.run(with_timeout(command, MIGRATE_SECONDS))
            if not isinstance(reply, ServerError):
                return
            error = reply
        if error.text.startswith("IOERR") or "BUSYKEY" in error.text:
            # IOERR: the target is down, or slow because of a large value. BUSYKEY: the target already has the key, but
            # its reply to an earlier MIGRATE did not reach the source. As long as the source has a key, clients modify
            # it only there, so overwriting the target's copy is safe.
            await target.run(("PING",), within=MIGRATE_SECONDS)
            (reply,) = await sender.run(with_timeout(with_replace(command), SLOW_MIGRATE_SECONDS))
            if not isinstance(reply, ServerError):
                return
            error = reply
        raise migration_error(
            f"{sender.name} could not send keys in slot {slot} to {target.name}: {error}", sender.name, error.text
        )


def _group_slots(counts: Mapping[int, int]) -> Iterator[dict[int, int]]:
    """Yield the slots in groups whose keys are listed in one round trip."""
    group: dict[int, int] = {}
    for slot, count in counts.items():
        group[slot] = count
        if sum(min(key_count, MAX_BATCH_KEYS) for key_count in group.values()) >= LOOKAHEAD_KEYS:
            yield group
            group = {}
    if group:
        yield group


async def move_keys_to_owner(
    endpoints: MigrationEndpoints, slots: Sequence[int], on_progress: KeyProgressCallback
) -> None:
    """Move stray keys from `endpoints.source`, which does not own their slots, to the owner, `endpoints.target`.

    If both nodes have a key, the owner's value wins.
    """
    # A node can only send and delete keys of a slot that it does not own while it imports the slot.
    await run_setslots(
        endpoints.source_pool, setslot_commands(slots, "IMPORTING", endpoints.ids[endpoints.target.name])
    )
    for slot in slots:
        await _drain_stray_slot(endpoints, slot, on_progress)


async def _drain_stray_slot(endpoints: MigrationEndpoints, slot: int, on_progress: KeyProgressCallback) -> None:
    """Send keys of a slot until none is left. Raise `NodeFailed` if a round does not change the key count."""
    node = endpoints.source
    before = None
    while True:
        counts = await count_keys(node, (slot,))
        count = counts.get(slot, 0)
        if not count:
            return
        if count == before:
            message = f"{node.name} still has keys in slot {slot}, which {endpoints.target.name} owns"
            raise migration_error(message, node.name, f"{count} keys")
        before = count
        sent = await _send_stray_keys(endpoints, slot)
        on_progress(0, sent)


async def _send_stray_keys(endpoints: MigrationEndpoints, slot: int) -> int:
    """Send one batch of a slot's keys to its owner, and return the number of keys."""
    node = endpoints.source
    owner = endpoints.target
    (keys,) = await node.run_checked([("CLUSTER", "GETKEYSINSLOT", str(slot), str(STRAY_BATCH_KEYS))])
    (reply,) = await node.run(
        with_timeout(migrate_command(endpoints.target_address, endpoints.credentials, keys), SLOW_MIGRATE_SECONDS)
    )
    if isinstance(reply, ServerError) and "BUSYKEY" not in reply.text:
        message = f"{node.name} could not send keys in slot {slot} to {owner.name}: {reply}"
        raise migration_error(message, node.name, reply.text)
    # Clients may have changed the keys that the owner already had, so the copies at this node are deleted.
    exists_replies = await owner.run_checked([("EXISTS", key) for key in keys])
    deletions: list[RawCommand] = []
    for key, exists in zip(keys, exists_replies, strict=True):
        if exists:
            deletions += [("ASKING",), ("UNLINK", key)]
    await node.run_checked(deletions)
    return len(keys)
