"""Reads all keys of a snapshot and summarises its contents."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import islice

from valkey_bootstrap.data.rdb_format import ValueType
from valkey_bootstrap.data.small_keys import SmallKeys
from valkey_bootstrap.data.snapshot import Snapshot
from valkey_bootstrap.planning.slots import key_slot, key_slots

_NAMED_KEYS = 5


@dataclass(slots=True)
class KeyNames:
    """The number of keys of one type, and the names of the first few."""

    count: int = 0
    first: list[bytes] = field(default_factory=list)

    def add(self, name: bytes) -> None:
        self.count += 1
        if self.count <= _NAMED_KEYS:
            self.first.append(name)


@dataclass(slots=True)
class SnapshotSummary:
    """A summary of a snapshot's contents.

    Args:
        keys: the number of keys per database.
        slots: the slots that have keys; see `scan_snapshot`.
        largest: the size of the largest value, whose key is `largest_name`. `SmallKeys` are not considered.
        kinds: the keys per `ValueType`, except strings and module values.
        module_types: the keys per module type name.
    """

    keys: Counter[int] = field(default_factory=Counter)
    slots: set[int] = field(default_factory=set)
    largest: int = 0
    largest_name: bytes = b""
    kinds: defaultdict[int, KeyNames] = field(default_factory=lambda: defaultdict(KeyNames))
    module_types: defaultdict[str, KeyNames] = field(default_factory=lambda: defaultdict(KeyNames))


def survey_snapshot(snapshot: Snapshot, *, enough_slots: int = 0) -> SnapshotSummary:
    """Read all keys and return a summary. To save time, stop collecting slots once there are `enough_slots`."""
    contents = SnapshotSummary()
    slots = contents.slots
    # Counting in a `Counter` is slower.
    key_counts: defaultdict[int, int] = defaultdict(int)
    for key in snapshot.read_keys():
        if isinstance(key, SmallKeys):
            key_counts[key.database] += _note_kinds(key, contents)
            if len(slots) < enough_slots:
                slots.update(key_slots(key.names()))
            continue
        key_counts[key.database] += 1
        if len(slots) < enough_slots:
            slots.add(key_slot(key.name))
        if key.end - key.start > contents.largest:
            contents.largest = key.end - key.start
            contents.largest_name = key.name
        if key.kind == ValueType.STRING:
            continue
        if key.kind == ValueType.MODULE:
            contents.module_types[snapshot.module_type(key)].add(key.name)
        else:
            contents.kinds[key.kind].add(key.name)
    contents.keys.update(key_counts)
    return contents


def _note_kinds(keys: SmallKeys, contents: SnapshotSummary) -> int:
    """Add the types of a run of keys to the summary, and return the number of keys."""
    kinds = keys.kinds()
    for kind in set(kinds) - {ValueType.STRING}:
        known = contents.kinds[kind]
        if known.count < _NAMED_KEYS:
            names = (name for name, each in zip(keys.names(), kinds, strict=True) if each == kind)
            known.first += islice(names, _NAMED_KEYS - known.count)
        known.count += kinds.count(kind)
    return len(kinds)
