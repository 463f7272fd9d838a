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
from valkey_bootstrap.reconcile.move_links import (
    MigrationConnection,
    MigrationConnector,
    MigrationEndpoints,
    setslot,
    tell_dealt,
)
from valkey_bootstrap.reconcile.nodes import Credentials, RawCommand, Reply, ServerError
from valkey_bootstrap.reconcile.rules.batches import (
    MOST_BYTES,
    MOST_COMMANDS,
    MOST_KEYS,
    BatchSize,
    keys_in_one,
    samples,
)
from valkey_bootstrap.reconcile.rules.migrations import move_failed
from valkey_bootstrap.reconcile.rules.views import parse_info

CHUNK = 128
"""The number of slots opened together. A server reads their SETSLOTs in one batch, and writes nodes.conf once."""

SIDE_BY_SIDE = 2
"""The number of chunks in flight per source. While one is opened or closed, the source sends the other's keys."""

LOOKAHEAD_KEYS = 4000
"""The approximate number of keys listed in one round trip."""

GOSSIP_SECONDS = 10.0
"""How long a source or a target may refuse keys because it does not know the owner of every slot."""

_GOSSIP_POLL_SECONDS = 0.1

MIGRATE_SECONDS = 3.0
"""The MIGRATE timeout for an unresponsive target. The source serves no clients while it waits."""

PATIENT_SECONDS = 60.0
"""The MIGRATE timeout for a target that has just replied to PING, and so is only busy with a large value."""

FINISH_SECONDS = 5.0
"""The grace period for finishing the current chunk after this command was interrupted."""

STRAY_KEYS_AT_ONCE = 100
"""The number of keys that `move_keys_to_owner` sends in one MIGRATE."""

_TIMEOUT_WORD = 5
"""The position of the timeout in ``MIGRATE host port key database timeout``. The options follow it."""

KeyProgressCallback = Callable[[int, int], None]
"""Called with the numbers of slots and keys migrated since the last call."""


async def move_keys(
    links: MigrationConnector,
    source: str,
    target: str,
    slots: Sequence[int],
    tell: KeyProgressCallback,
    *,
    at_once: int | None = None,
) -> None:
    """Move slots from one primary to another, with at most `max_slots` of them open at a time."""
    most = at_once or SIDE_BY_SIDE * CHUNK
    number = min(SIDE_BY_SIDE, most)
    chunks = batched(slots, min(CHUNK, most // number))
    async with AsyncExitStack() as stack:
        every = [await stack.enter_async_context(links.between(source, target, number)) for _ in range(number)]
        await run_concurrently(partial(KeyMove(ends, tell, number).run, chunks) for ends in every)


async def is_replica(link: MigrationConnection) -> bool:
    (info,) = await link.tell([("INFO", "replication")])
    return parse_info(info.decode()).get("role") == "slave"


def batched(items: Iterable[int], size: int) -> Iterator[tuple[int, ...]]:
    left = iter(items)
    while batch := tuple(islice(left, size)):
        yield batch


async def count_keys(link: MigrationConnection, slots: Sequence[int]) -> dict[int, int]:
    """Return a node's key count for each slot, omitting empty slots."""
    replies = await link.tell([("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in slots])
    return {slot: int(count) for slot, count in zip(slots, replies, strict=True) if count}


def _size(reply: Reply) -> int:
    """Return the size of a key from the reply to MEMORY USAGE."""
    if not isinstance(reply, ServerError):
        return int(reply or 0)
    # The source redirects an expired key to the target. Other errors leave the size unknown.
    return 0 if reply.text.startswith("ASK ") else MOST_BYTES


def migrate(address: Address, credentials: Credentials, keys: Sequence[bytes]) -> Sequence[bytes]:
    """Build a MIGRATE command without its timeout, which `with_timeout` adds. The arguments contain the password.

    The target rejects a key that it already has (BUSYKEY). REPLACE is added only when retrying after an error
    (`with_replace`), because using it for all keys costs both servers an eighth of their time.
    """
    login: tuple[str, ...] = ()
    if credentials.password is not None:
        login = ("AUTH", credentials.password)
        if credentials.username is not None:
            login = ("AUTH2", credentials.username, credentials.password)
    words = ("MIGRATE", address.host, str(address.port), "", "0", "", *login, "KEYS")
    return [*(word.encode() for word in words), *keys]


def timed(command: Sequence[bytes], seconds: float) -> RawCommand:
    """Return a MIGRATE that fails if the target does not respond within `seconds`."""
    words = list(command)
    words[_TIMEOUT_WORD] = b"%d" % (seconds * 1000)
    return words


def replacing(command: Sequence[bytes]) -> Sequence[bytes]:
    """Return a MIGRATE that overwrites keys that the target already has."""
    words = list(command)
    words.insert(_TIMEOUT_WORD + 1, b"REPLACE")
    return words


@dataclass(slots=True)
class _Bundle:
    """The MIGRATE commands that are sent in one round trip."""

    commands: list[Sequence[bytes]] = field(default_factory=list)
    slots: list[int] = field(default_factory=list)
    keys: int = 0
    share: float = 0.0
    """How full the batch is. At 1, it has reached the key limit for one round trip."""

    def add(self, slot: int, command: Sequence[bytes], keys: int, most: int) -> None:
        """Add a command that sends keys of a slot. `max_keys` is the limit per round trip for keys of this size."""
        self.commands.append(command)
        self.slots.append(slot)
        self.keys += keys
        self.share += keys / most

    @property
    def full(self) -> bool:
        return self.share >= 1 or len(self.commands) >= MOST_COMMANDS


@dataclass(slots=True)
class _Chunk:
    """Slots that move together, and their next step."""

    slots: Sequence[int]
    stage: Literal["open", "drain", "close"] = "open"


@dataclass(slots=True)
class KeyMove:
    """Moves slots from one primary to another, chunk by chunk."""

    ends: MigrationEndpoints
    tell: KeyProgressCallback
    side_by_side: int
    """The number of `KeyMigrator` objects that share the source, including this one."""
    _batch_size: BatchSize = field(default_factory=BatchSize)
    _chunk: _Chunk | None = None

    async def run(self, chunks: Iterator[Sequence[int]]) -> None:
        """Move chunks of slots until none is left. Several `KeyMigrator` objects can share one iterator.

        After a cancellation, the current chunk gets `FINISH_SECONDS` to complete. Unfinished slots stay open, and
        usable by clients, until `finish_pending_moves` in `move_slots.py` completes them.
        """
        try:
            for chunk in chunks:
                self._chunk = _Chunk(chunk)
                await self._go_on(self._chunk)
                self._chunk = None
        except Exception:
            raise
        except BaseException:
            await run_shielded(self._finish)
            raise

    async def _finish(self) -> None:
        if self._chunk is not None:
            with anyio.move_on_after(FINISH_SECONDS), suppress(BootstrapError):
                await self._go_on(self._chunk)

    async def _go_on(self, chunk: _Chunk) -> None:
        if chunk.stage == "open":
            await self._open(chunk.slots)
            chunk.stage = "drain"
        if chunk.stage == "drain":
            await self._drain(chunk.slots)
            chunk.stage = "close"
        await self._close(chunk.slots)
        self.tell(len(chunk.slots), 0)

    async def _open(self, slots: Sequence[int]) -> None:
        # Target first: until it imports the slots, it bounces redirected clients back to the source.
        ends = self.ends
        await tell_dealt(ends.taking, setslot(slots, "IMPORTING", ends.ids[ends.source.name]))
        await tell_dealt(ends.giving, setslot(slots, "MIGRATING", ends.ids[ends.target.name]))

    async def _close(self, slots: Sequence[int]) -> None:
        # Target first: if this command is then killed, the target owns the slots and broadcasts that. In the reverse
        # order, no node would own them.
        ends = self.ends
        commands = setslot(slots, "NODE", ends.ids[ends.target.name])
        await tell_dealt(ends.taking, commands)
        # The target immediately broadcasts that it is the new owner (`clusterCommandSetSlot`). A source that has lost
        # its last slot automatically becomes a replica of the target, and rejects further SETSLOTs. It replies
        # UNBLOCKED to those still waiting for its replicas, and closes their connections
        # (`disconnectAllBlockedClients`). In both cases it knows the new owner, and has no open slot.
        try:
            await tell_dealt(ends.giving, commands)
        except NodeFailed:
            if not await is_replica(ends.sender):
                raise

    async def _drain(self, slots: Sequence[int]) -> None:
        counts = await count_keys(self.ends.source, slots)
        while counts:
            await self._sweep(counts)
            before = counts
            counts = await count_keys(self.ends.source, tuple(before))
            if counts == before:
                where = slots_text(counts)
                raise move_failed(
                    f"{self.ends.source.name} still has keys of {where}, but does not list them: they have expired, and"
                    " are not deleted",
                    self.ends.source.name,
                    f"still has keys of {where}",
                )

    async def _sweep(self, counts: Mapping[int, int]) -> None:
        """Send up to `MAX_BATCH_KEYS` of the keys that the source currently has in each slot."""
        bundles, ready = anyio.create_memory_object_stream[_Bundle](1)
        await run_concurrently([partial(self._list, counts, bundles), partial(self._send, ready)])

    async def _list(self, counts: Mapping[int, int], bundles: MemoryObjectSendStream[_Bundle]) -> None:
        with bundles:
            bundle = _Bundle()
            for group in _groups(counts):
                async for slot, keys, sizes in self._listed(group):
                    rest = keys
                    while rest:
                        most = keys_in_one(sizes, self._batch_size)
                        now, rest = rest[:most], rest[most:]
                        command = migrate(self.ends.meet, self.ends.credentials, now)
                        bundle.add(slot, command, len(now), most)
                        if bundle.full:
                            await bundles.send(bundle)
                            bundle = _Bundle()
            if bundle.commands:
                await bundles.send(bundle)

    async def _listed(self, group: Mapping[int, int]) -> AsyncIterator[tuple[int, list[bytes], list[int]]]:
        """Yield each slot with its keys, and the memory usage in bytes of a sample of these keys."""
        source = self.ends.source
        lists = await source.tell(
            [("CLUSTER", "GETKEYSINSLOT", str(slot), str(min(count, MOST_KEYS))) for slot, count in group.items()]
        )
        weighed = [[keys[index] for index in samples(len(keys))] for keys in lists]
        replies = await source.ask(*(("MEMORY", "USAGE", key) for keys in weighed for key in keys))
        sizes = iter(map(_size, replies))
        for slot, keys, some in zip(group, lists, weighed, strict=True):
            yield slot, keys, list(islice(sizes, len(some)))

    async def _send(self, bundles: MemoryObjectReceiveStream[_Bundle]) -> None:
        with bundles:
            async for bundle in bundles:
                began = anyio.current_time()
                commands = [timed(command, MIGRATE_SECONDS) for command in bundle.commands]
                replies = await self.ends.sender.ask(*commands)
                # The source runs the commands of all its migrators serially, so the elapsed time includes theirs.
                taken = (anyio.current_time() - began) / self.side_by_side
                for slot, command, reply in zip(bundle.slots, bundle.commands, replies, strict=True):
                    if isinstance(reply, ServerError):
                        await self._send_again(slot, command, reply)
                self._batch_size = self._batch_size.after(bundle.keys, taken)
                self.tell(0, bundle.keys)

    async def _send_again(self, slot: int, command: Sequence[bytes], error: ServerError) -> None:
        """Retry a failed MIGRATE if the error is recoverable. Otherwise raise `NodeFailed`."""
        sender = self.ends.sender
        target = self.ends.target
        # A node may learn that another source has become a replica before it learns who owns its last slots.
        deadline = anyio.current_time() + GOSSIP_SECONDS
        while "CLUSTERDOWN" in error.text and anyio.current_time() < deadline:
            await anyio.sleep(_GOSSIP_POLL_SECONDS)
            (reply,) = await sender.ask(timed(command, MIGRATE_SECONDS))
            if not isinstance(reply, ServerError):
                return
            error = reply
        if error.text.startswith("IOERR") or "BUSYKEY" in error.text:
            # IOERR: the target is down, or slow because of a large value. BUSYKEY: the target already has the key, but
            # its reply to an earlier MIGRATE did not reach the source. As long as the source has a key, clients modify
            # it only there, so overwriting the target's copy is safe.
            await target.ask(("PING",), within=MIGRATE_SECONDS)
            (reply,) = await sender.ask(timed(replacing(command), PATIENT_SECONDS))
            if not isinstance(reply, ServerError):
                return
            error = reply
        raise move_failed(
            f"{sender.name} could not send keys of slot {slot} to {target.name}: {error}", sender.name, error.text
        )


def _groups(counts: Mapping[int, int]) -> Iterator[dict[int, int]]:
    """Yield the slots in groups whose keys are listed in one round trip."""
    group: dict[int, int] = {}
    for slot, count in counts.items():
        group[slot] = count
        if sum(min(each, MOST_KEYS) for each in group.values()) >= LOOKAHEAD_KEYS:
            yield group
            group = {}
    if group:
        yield group


async def bring_home(ends: MigrationEndpoints, slots: Sequence[int], tell: KeyProgressCallback) -> None:
    """Move stray keys from `endpoints.source`, which does not own their slots, to the owner, `endpoints.target`.

    If both nodes have a key, the owner's value wins.
    """
    # A node can only send and delete keys of a slot that it does not own while it imports the slot.
    await tell_dealt(ends.giving, setslot(slots, "IMPORTING", ends.ids[ends.target.name]))
    for slot in slots:
        await _bring_slot_home(ends, slot, tell)


async def _bring_slot_home(ends: MigrationEndpoints, slot: int, tell: KeyProgressCallback) -> None:
    """Send keys of a slot until none is left. Raise `NodeFailed` if a round does not change the key count."""
    node = ends.source
    before = None
    while True:
        counts = await count_keys(node, (slot,))
        count = counts.get(slot, 0)
        if not count:
            return
        if count == before:
            message = f"{node.name} still has keys of slot {slot}, which {ends.target.name} owns"
            raise move_failed(message, node.name, f"{count} keys")
        before = count
        sent = await _send_stray_keys(ends, slot)
        tell(0, sent)


async def _send_stray_keys(ends: MigrationEndpoints, slot: int) -> int:
    """Send one batch of a slot's keys to its owner, and return the number of keys."""
    node = ends.source
    owner = ends.target
    (keys,) = await node.tell([("CLUSTER", "GETKEYSINSLOT", str(slot), str(STRAY_KEYS_AT_ONCE))])
    (reply,) = await node.ask(timed(migrate(ends.meet, ends.credentials, keys), PATIENT_SECONDS))
    if isinstance(reply, ServerError) and "BUSYKEY" not in reply.text:
        message = f"{node.name} could not send keys of slot {slot} to {owner.name}: {reply}"
        raise move_failed(message, node.name, reply.text)
    # Clients may have changed the keys that the owner already had, so the copies at this node are deleted.
    held = await owner.tell([("EXISTS", key) for key in keys])
    deletions: list[RawCommand] = []
    for key, owner_has_it in zip(keys, held, strict=True):
        if owner_has_it:
            deletions += [("ASKING",), ("UNLINK", key)]
    await node.tell(deletions)
    return len(keys)
