"""Divides the keys of snapshots into batches, and packs them as `RESTORE` commands in the wire protocol (RESP)."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from valkey_bootstrap.data.files import PIECE
from valkey_bootstrap.data.snapshot import DUMP_OVERHEAD, Key, Snapshot
from valkey_bootstrap.planning.slots import key_slot

_KEY_OVERHEAD = 2
"""The bytes that a key has in a snapshot beside its name and its value: the type, and the length of a short name."""


@dataclass(frozen=True, slots=True)
class Batch:
    """Keys of one database that are sent together.

    Args:
        size: how many bytes of a snapshot the keys are.
        keys: the keys of each primary.
        packed: the bytes for each primary: a `SELECT`, and then a `RESTORE` for each of its keys.
    """

    database: int
    size: int
    keys: Mapping[str, Sequence[Key]]
    packed: Mapping[str, Iterable[bytes]]


class BatchReader:
    """Reads snapshots as batches. `expired` counts the keys that were left out so far, because their time was over.

    Args:
        owner_of: the name of each slot's primary.
        most_keys: how many keys a batch has at most.
        replace: whether the commands overwrite keys that exist.
    """

    def __init__(self, owner_of: Sequence[str], *, most_keys: int, replace: bool) -> None:
        self.expired = 0
        self._owner_of = owner_of
        self._most_keys = most_keys
        self._packer = _RestorePacker(replace=replace)

    def read_batches(self, snapshots: Iterable[Snapshot]) -> Iterator[Batch]:
        """Yield the keys that have not expired. A large value has its own batch, and is read while it is sent."""
        for snapshot in snapshots:
            yield from self._batches_of(snapshot)

    def _batches_of(self, snapshot: Snapshot) -> Iterator[Batch]:
        keys: list[Key] = []
        size = 0
        now = time.time() * 1000
        for key in snapshot.read_keys():
            if 0 < key.expiry <= now:
                self.expired += 1
                continue
            value_size = key.end - key.start
            full = len(keys) >= self._most_keys or size + value_size > PIECE
            if keys and (full or key.database != keys[0].database):
                yield self._make_batch(snapshot, keys, size)
                keys = []
                size = 0
                now = time.time() * 1000
            keys.append(key)
            size += len(key.name) + value_size + _KEY_OVERHEAD
        if keys:
            yield self._make_batch(snapshot, keys, size)

    def _make_batch(self, snapshot: Snapshot, keys: Sequence[Key], size: int) -> Batch:
        keys_by_primary = group_by_primary(keys, self._owner_of)
        packed: dict[str, Iterable[bytes]] = {}
        for primary, own_keys in keys_by_primary.items():
            if len(keys) == 1:
                packed[primary] = self._packer.pack_in_pieces(snapshot, keys[0])
            else:
                packed[primary] = self._packer.pack_at_once(snapshot, own_keys)
        return Batch(keys[0].database, size, keys_by_primary, packed)


def group_by_primary(keys: Iterable[Key], owner_of: Sequence[str]) -> dict[str, list[Key]]:
    """Return the keys that belong to each primary. `owner_of` has the name of each slot's primary."""
    grouped: defaultdict[str, list[Key]] = defaultdict(list)
    for key in keys:
        grouped[owner_of[key_slot(key.name)]].append(key)
    return grouped


class _RestorePacker:
    """Packs `SELECT database`, and for each key `RESTORE name expiry value ABSTTL [REPLACE]`.

    In RESP a command is the number of its words, and then each word after its length. One format packs all words before
    a value: a call of `_pack_word` for each word of each key would be slower.
    """

    def __init__(self, *, replace: bool) -> None:
        options = [b"ABSTTL"]
        if replace:
            options.append(b"REPLACE")
        word_count = len(("RESTORE", "name", "expiry", "value", *options))
        command = b"*%d\r\n" % word_count + _pack_word(b"RESTORE")
        name_format = b"$%d\r\n%b\r\n"
        expiry_format = b"$%d\r\n%d\r\n"
        value_size_format = b"$%d\r\n"
        self._head_format = command + name_format + expiry_format + value_size_format
        self._tail = b"\r\n" + b"".join(map(_pack_word, options))

    def pack_at_once(self, snapshot: Snapshot, keys: Sequence[Key]) -> list[bytes]:
        """Return the commands for keys of one database."""
        parts = []
        for key, head in zip(keys, self._pack_heads(keys), strict=True):
            parts.append(head)
            parts.append(snapshot.dump(key))
            parts.append(self._tail)
        return [_pack_select(keys[0].database), b"".join(parts)]

    def pack_in_pieces(self, snapshot: Snapshot, key: Key) -> Iterator[bytes]:
        """Yield the commands for one key, whose value is never in memory as a whole."""
        yield _pack_select(key.database)
        yield from self._pack_heads([key])
        yield from snapshot.dump_in_pieces(key)
        yield self._tail

    def _pack_heads(self, keys: Sequence[Key]) -> list[bytes]:
        """Return the bytes before each key's value. This takes many keys, because a call for each one is slower."""
        heads = []
        for key in keys:
            dump_size = key.end - key.start + DUMP_OVERHEAD
            heads.append(self._head_format % (len(key.name), key.name, len(str(key.expiry)), key.expiry, dump_size))
        return heads


def _pack_select(database: int) -> bytes:
    return b"*2\r\n" + _pack_word(b"SELECT") + _pack_word(b"%d" % database)


def _pack_word(word: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(word), word)
