"""Splits the keys of snapshots into batches, and encodes them as RESP commands.

`RESTORE` handles any key. Short strings without an expiry are the most common keys, and need no checksum. Those in the
same slot are sent as one `MSETNX`, which takes a fraction of the time for both the servers and this process.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, groupby
from operator import attrgetter

from valkey_bootstrap import clock
from valkey_bootstrap.data.mapped_file import CHUNK_SIZE
from valkey_bootstrap.data.rdb_format import ValueType
from valkey_bootstrap.data.rdb_reader import COMPRESSED, FOURTEEN_BITS
from valkey_bootstrap.data.small_keys import MAX_SMALL_STRING_BYTES, RawKey, SmallKeys, decode_small_string
from valkey_bootstrap.data.snapshot import DUMP_OVERHEAD, Key, Snapshot, decode_expiry, encode_dump
from valkey_bootstrap.planning.slots import key_slot, key_slots

BATCH_KEYS = 10_000
"""The number of keys at which a `RESTORE` batch is sent."""

BATCH_STRINGS = 350_000
"""The number of short strings at which a batch is sent: about twenty per slot."""

_STRINGS_PER_COMMAND = 500
_SAMPLED_STRINGS = 20
"""How many short strings per batch are sampled for verification."""

_STRING = bytes([ValueType.STRING])
_HEADERS = [b"$%d\r\n" % length for length in range(MAX_SMALL_STRING_BYTES + 1)]
"""The RESP bulk string header for each length. Looking it up is faster than formatting it."""
_NEXT_HEADERS = [b"\r\n" + head for head in _HEADERS]

SentKey = tuple[bytes, int, int]
"""The name of a key, its `ValueType` and its expiry time as in `Key`. A class would take longer to create."""


@dataclass(frozen=True, slots=True)
class Batch:
    """Keys of one database that are sent together.

    Args:
        size: the approximate size of the keys in the snapshot, in bytes.
        keys: the keys of each primary.
        packed: the bytes for each primary: a `SELECT`, and then a `RESTORE` for each of its keys.
    """

    database: int
    size: int
    keys: Mapping[str, Sequence[SentKey]]
    packed: Mapping[str, Iterable[bytes]]


@dataclass(frozen=True, slots=True)
class StringBatch:
    """Short strings of one database that are sent together.

    Args:
        size: their size in the snapshot, in bytes.
        counts: primary -> the number of strings in each of its commands.
        packed: the bytes for each primary: a `SELECT`, and then these commands.
        samples: the keys sampled for verification.
    """

    database: int
    size: int
    counts: Mapping[str, Sequence[int]]
    packed: Mapping[str, Iterable[bytes]]
    samples: Sequence[SentKey]


class _StringBuffer:
    """Buffers short strings for the next batch."""

    def __init__(self) -> None:
        self.count = 0
        self.size = 0
        self._by_slot: defaultdict[int, list[bytes]] = defaultdict(list)
        self._samples: list[SentKey] = []

    def take_from(self, stored: list[RawKey]) -> list[RawKey]:
        """Add the strings that do not expire and are not compressed. Return the other keys."""
        # This runs for every key. Several single-step loops are faster than one loop that does everything.
        taken = [
            (name[1:], value[1:] if value[0] < FOURTEEN_BITS else decode_small_string(value))
            for expiry, kind, name, value in stored
            if kind == _STRING and not expiry and value[0] != COMPRESSED
        ]
        self._add(taken)
        if len(taken) == len(stored):
            return []
        return [
            (expiry, kind, name, value)
            for expiry, kind, name, value in stored
            if kind != _STRING or expiry or value[0] == COMPRESSED
        ]

    def _add(self, strings: Sequence[tuple[bytes, bytes]]) -> None:
        names = [name for name, _ in strings]
        join = b"".join
        packed = [
            join((_HEADERS[len(name)], name, _NEXT_HEADERS[len(value)], value, b"\r\n")) for name, value in strings
        ]
        by_slot = self._by_slot
        for slot, pair in zip(key_slots(names), packed, strict=True):
            by_slot[slot].append(pair)
        if names and len(self._samples) < _SAMPLED_STRINGS:
            self._samples.append((names[0], ValueType.STRING, 0))
        self.count += len(names)

    @property
    def is_full(self) -> bool:
        return self.count >= BATCH_STRINGS or self.size > 2 * CHUNK_SIZE

    def make_batch(self, database: int, owner_of: Sequence[str], *, replace: bool) -> StringBatch:
        command = _pack_bulk(b"MSET" if replace else b"MSETNX")
        counts: defaultdict[str, list[int]] = defaultdict(list)
        parts: defaultdict[str, list[bytes]] = defaultdict(list)
        for slot, pairs in self._by_slot.items():
            primary = owner_of[slot]
            for first in range(0, len(pairs), _STRINGS_PER_COMMAND):
                group = pairs[first : first + _STRINGS_PER_COMMAND]
                counts[primary].append(len(group))
                parts[primary].append(b"*%d\r\n%b%b" % (1 + 2 * len(group), command, b"".join(group)))
        packed = {primary: [_pack_select(database), b"".join(commands)] for primary, commands in parts.items()}
        return StringBatch(database, self.size, counts, packed, self._samples)


@dataclass(slots=True)
class _KeyBuffer:
    """Buffers all other keys, with their serialized values, for the next batch."""

    keys: list[SentKey] = field(default_factory=list)
    values: list[bytes] = field(default_factory=list)
    size: int = 0

    @property
    def is_full(self) -> bool:
        return len(self.keys) >= BATCH_KEYS or self.size > CHUNK_SIZE


class BatchReader:
    """Reads snapshots as batches. `expired` counts the expired keys skipped so far.

    Args:
        owner_of: the name of each slot's primary.
        replace: whether the commands overwrite existing keys.
        use_mset: whether short strings are sent as a `StringBatch`.
    """

    def __init__(self, owner_of: Sequence[str], *, replace: bool, use_mset: bool) -> None:
        self.expired = 0
        self._owner_of = owner_of
        self._replace = replace
        self._use_mset = use_mset
        # A RESP command is its argument count, followed by each length-prefixed argument. One format string packs all
        # of `RESTORE name expiry value ABSTTL [REPLACE]`, because calling `_pack_bulk` per argument would be slower.
        options = [b"ABSTTL", b"REPLACE"] if replace else [b"ABSTTL"]
        arg_count = len(("RESTORE", "name", "expiry", "value", *options))
        self._head = b"*%d\r\n%b" % (arg_count, _pack_bulk(b"RESTORE")) + b"$%d\r\n%b\r\n$%d\r\n%d\r\n$%d\r\n"
        self._tail = b"\r\n" + b"".join(map(_pack_bulk, options))

    def read_batches(self, snapshots: Iterable[Snapshot]) -> Iterator[Batch | StringBatch]:
        """Yield batches of the keys that have not expired. A large value is streamed in a batch of its own."""
        for snapshot in snapshots:
            for database, keys in groupby(snapshot.read_keys(), attrgetter("database")):
                yield from self._read_database(snapshot, database, keys)

    def _read_database(
        self, snapshot: Snapshot, database: int, all_keys: Iterable[Key | SmallKeys]
    ) -> Iterator[Batch | StringBatch]:
        pending = _KeyBuffer()
        strings = _StringBuffer()
        for key in all_keys:
            if isinstance(key, SmallKeys):
                self._buffer_small_keys(key, strings, pending)
            elif key.expiry and key.expiry <= clock.time() * 1000:
                self.expired += 1
            elif key.end - key.start > CHUNK_SIZE:
                yield self._make_streamed_batch(snapshot, key)
            else:
                pending.keys.append((key.name, key.kind, key.expiry))
                pending.values.append(key.template + snapshot.content[key.start : key.end])
                pending.size += len(key.name) + len(pending.values[-1])
            if strings.is_full:
                yield strings.make_batch(database, self._owner_of, replace=self._replace)
                strings = _StringBuffer()
            if pending.is_full:
                yield self._make_batch(database, pending, snapshot.dump_version)
                pending = _KeyBuffer()
        if strings.count:
            yield strings.make_batch(database, self._owner_of, replace=self._replace)
        if pending.keys:
            yield self._make_batch(database, pending, snapshot.dump_version)

    def _buffer_small_keys(self, small: SmallKeys, strings: _StringBuffer, pending: _KeyBuffer) -> None:
        stored = small.raw_keys()
        size = small.end - small.start
        if self._use_mset:
            others = strings.take_from(stored)
            share = size - size * len(others) // len(stored)
            strings.size += share
            size -= share
            stored = others
        now = clock.time() * 1000
        for stored_expiry, kind, name, value in stored:
            expiry = decode_expiry(stored_expiry) if stored_expiry else 0
            if 0 < expiry <= now:
                self.expired += 1
            else:
                pending.keys.append((name[1:], kind[0], expiry))
                pending.values.append(value)
        pending.size += size

    def _make_batch(self, database: int, pending: _KeyBuffer, dump_version: bytes) -> Batch:
        keys: defaultdict[str, list[SentKey]] = defaultdict(list)
        parts: defaultdict[str, list[bytes]] = defaultdict(list)
        command = self._head + b"%b" + self._tail
        slots = key_slots([name for name, _, _ in pending.keys])
        for key, value, slot in zip(pending.keys, pending.values, slots, strict=True):
            name, kind, expiry = key
            dump = encode_dump(kind, value, dump_version)
            primary = self._owner_of[slot]
            keys[primary].append(key)
            parts[primary].append(command % (len(name), name, len(str(expiry)), expiry, len(dump), dump))
        packed = {primary: [_pack_select(database), b"".join(commands)] for primary, commands in parts.items()}
        return Batch(database, pending.size, keys, packed)

    def _make_streamed_batch(self, snapshot: Snapshot, key: Key) -> Batch:
        """Return a batch that streams one value without ever holding all of it in memory."""
        size = len(key.template) + key.end - key.start
        head = self._head % (len(key.name), key.name, len(str(key.expiry)), key.expiry, size + DUMP_OVERHEAD)
        chunks = chain([_pack_select(key.database), head], snapshot.iter_dump_chunks(key), [self._tail])
        primary = self._owner_of[key_slot(key.name)]
        return Batch(key.database, size, {primary: [(key.name, key.kind, key.expiry)]}, {primary: chunks})


def _pack_select(database: int) -> bytes:
    return b"*2\r\n" + _pack_bulk(b"SELECT") + _pack_bulk(b"%d" % database)


def _pack_bulk(arg: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(arg), arg)
