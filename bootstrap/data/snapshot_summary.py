"""Reads all keys of a snapshot and summarises its contents."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import islice

from valkey_bootstrap.data.rdb_format import ValueType
from valkey_bootstrap.data.small_keys import SmallKeys
from valkey_bootstrap.data.snapshot import Key, Snapshot
from valkey_bootstrap.planning.slots import key_slot, key_slots

_SAMPLE_SIZE = 5


@dataclass(slots=True)
class KeySample:
    """The number of keys of one type, and the names of the first few."""

    count: int = 0
    first: list[bytes] = field(default_factory=list)

    def add(self, name: bytes) -> None:
        self.count += 1
        if self.count <= _SAMPLE_SIZE:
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
        no_evict: the keys that are protected from eviction.
    """

    keys: Counter[int] = field(default_factory=Counter)
    slots: set[int] = field(default_factory=set)
    largest: int = 0
    largest_name: bytes = b""
    kinds: defaultdict[int, KeySample] = field(default_factory=lambda: defaultdict(KeySample))
    module_types: defaultdict[str, KeySample] = field(default_factory=lambda: defaultdict(KeySample))
    no_evict: list[Key] = field(default_factory=list)


def scan_snapshot(snapshot: Snapshot, *, enough_slots: int = 0) -> SnapshotSummary:
    """Read all keys and return a summary. To save time, stop collecting slots once there are `enough_slots`."""
    summary = SnapshotSummary()
    slots = summary.slots
    # Counting in a `Counter` is slower.
    key_counts: defaultdict[int, int] = defaultdict(int)
    for key in snapshot.read_keys():
        if isinstance(key, SmallKeys):
            key_counts[key.database] += _count_kinds(key, summary)
            if len(slots) < enough_slots:
                slots.update(key_slots(key.names()))
            continue
        key_counts[key.database] += 1
        if len(slots) < enough_slots:
            slots.add(key_slot(key.name))
        if key.end - key.start > summary.largest:
            summary.largest = key.end - key.start
            summary.largest_name = key.name
        if key.no_evict:
            summary.no_evict.append(key)
        if key.kind == ValueType.STRING:
            continue
        if key.kind == ValueType.MODULE:
            summary.module_types[snapshot.module_type(key)].add(key.name)
        else:
            summary.kinds[key.kind].add(key.name)
    summary.keys.update(key_counts)
    return summary


def _count_kinds(keys: SmallKeys, summary: SnapshotSummary) -> int:
    """Add the types of a run of keys to the summary, and return the number of keys."""
    kinds = keys.kinds()
    for kind in set(kinds) - {ValueType.STRING}:
        sample = summary.kinds[kind]
        if sample.count < _SAMPLE_SIZE:
            names = (name for name, key_kind in zip(keys.names(), kinds, strict=True) if key_kind == kind)
            sample.first += islice(names, _SAMPLE_SIZE - sample.count)
        sample.count += kinds.count(kind)
    return len(kinds)
