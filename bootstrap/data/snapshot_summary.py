"""Reads all keys of a snapshot, and says what it holds."""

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
    """How many keys of some kind there are, and the names of the first ones."""

    count: int = 0
    first: list[bytes] = field(default_factory=list)

    def add(self, name: bytes) -> None:
        self.count += 1
        if self.count <= _NAMED_KEYS:
            self.first.append(name)


@dataclass(slots=True)
class SnapshotSummary:
    """What a snapshot holds.

    Args:
        keys: how many keys each database has.
        slots: the slots with keys; see `survey_snapshot`.
        largest: the size of the largest value, whose key is `largest_name`. `SmallKeys` do not count.
        kinds: the keys of each `ValueType`, except for strings and the values of modules.
        module_types: the keys of each type of a module, by its name.
    """

    keys: Counter[int] = field(default_factory=Counter)
    slots: set[int] = field(default_factory=set)
    largest: int = 0
    largest_name: bytes = b""
    kinds: defaultdict[int, KeyNames] = field(default_factory=lambda: defaultdict(KeyNames))
    module_types: defaultdict[str, KeyNames] = field(default_factory=lambda: defaultdict(KeyNames))


def survey_snapshot(snapshot: Snapshot, *, enough_slots: int = 0) -> SnapshotSummary:
    """Read all keys. Their slots are only collected until there are `enough_slots`, which saves time."""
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
    """Add the types of some keys, and return their number."""
    kinds = keys.kinds()
    for kind in set(kinds) - {ValueType.STRING}:
        known = contents.kinds[kind]
        if known.count < _NAMED_KEYS:
            names = (name for name, each in zip(keys.names(), kinds, strict=True) if each == kind)
            known.first += islice(names, _NAMED_KEYS - known.count)
        known.count += kinds.count(kind)
    return len(kinds)
