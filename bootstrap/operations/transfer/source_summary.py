"""Reads all source files once, summarizes their contents, and warns about anything suspicious."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, groupby

from valkey_bootstrap.data.mapped_file import APPEND_ONLY_ADVICE
from valkey_bootstrap.data.script import Script, ScriptSummary
from valkey_bootstrap.data.snapshot import Snapshot
from valkey_bootstrap.data.snapshot_summary import SnapshotSummary, survey_snapshot
from valkey_bootstrap.planning.slots import SLOTS, SlotRange, format_ranges, gaps, merge, slots_text
from valkey_bootstrap.planning.text import listing, plural

_SMALLEST_SHARD = SLOTS // 50
"""A shorter range of empty slots is not treated as a missing shard."""
_IMPOSSIBLE = 1e-12
"""The probability below which empty slots are not a coincidence. Key names are less random than the model assumes."""

_END_MARK_BYTES = 40
"""The length of the EOF marker that `valkey-cli --rdb -` leaves after a snapshot."""


@dataclass(frozen=True, slots=True)
class SnapshotGroup:
    """Consecutive snapshots among the sources. They are loaded together, as the shards of one cluster."""

    files: Mapping[Snapshot, SnapshotSummary]


@dataclass(frozen=True, slots=True)
class CommandFile:
    """A file of commands."""

    script: Script
    outline: ScriptSummary

    @property
    def name(self) -> str:
        return self.script.name


@dataclass(frozen=True, slots=True)
class SourceData:
    """The parts of the sources, in load order."""

    parts: Sequence[SnapshotGroup | CommandFile]
    warnings: Sequence[str] = ()

    @property
    def snapshots(self) -> dict[Snapshot, SnapshotSummary]:
        groups = [part.files for part in self.parts if isinstance(part, SnapshotGroup)]
        return {snapshot: contents for files in groups for snapshot, contents in files.items()}

    @property
    def scripts(self) -> list[CommandFile]:
        return [part for part in self.parts if isinstance(part, CommandFile)]


def survey(files: Sequence[Snapshot | Script], complete: Collection[Snapshot]) -> SourceData:
    """Read the files. Raises `UsageError` for one that cannot be loaded. `complete` snapshots lack no shard."""
    parts: list[SnapshotGroup | CommandFile] = []
    warnings: list[str] = []
    for _, neighbours in groupby(files, key=lambda file: isinstance(file, Snapshot)):
        group = list(neighbours)
        snapshots = [file for file in group if isinstance(file, Snapshot)]
        if snapshots:
            surveyed = _survey_snapshots(snapshots)
            parts.append(surveyed)
            warnings += _snapshot_warnings(surveyed, complete)
        for script in (file for file in group if isinstance(file, Script)):
            parts.append(CommandFile(script, script.survey()))
            warnings += script.warnings()
    return SourceData(parts, warnings)


def _survey_snapshots(snapshots: Sequence[Snapshot]) -> SnapshotGroup:
    # For a single file, it is enough to know that no shard is missing.
    enough_slots = SLOTS if len(snapshots) > 1 else SLOTS - _SMALLEST_SHARD
    files = {snapshot: survey_snapshot(snapshot, enough_slots=enough_slots) for snapshot in snapshots}
    for one, other in combinations(files, 2):
        shared_slots = files[one].slots & files[other].slots
        if shared_slots:
            hint = "give one file of each shard, not those of its replicas; or load them one after the other"
            raise one.unusable(f"and `{other.name}` both have keys in {slots_text(shared_slots)}", hint)
    return SnapshotGroup(files)


def _snapshot_warnings(snapshots: SnapshotGroup, complete: Collection[Snapshot]) -> Iterator[str]:
    for snapshot, contents in snapshots.files.items():
        yield from _left_out(snapshot, contents)
    if all(snapshot in complete for snapshot in snapshots.files):
        return
    missing = missing_shards({slot for contents in snapshots.files.values() for slot in contents.slots})
    if missing:
        names = listing([f"`{snapshot.name}`" for snapshot in snapshots.files], 3)
        yield f"no key of {names} is in the slots {format_ranges(missing)}: the file of a shard is probably missing"


def _left_out(snapshot: Snapshot, contents: SnapshotSummary) -> Iterator[str]:
    name = f"`{snapshot.name}`"
    if snapshot.is_append_only_base or re.search(r"\.\d+\.base\.rdb", snapshot.name):
        yield f"{name} is the base of append-only files, and lacks the later writes; to get them, {APPEND_ONLY_ADVICE}"
    if snapshot.bytes_behind not in (0, _END_MARK_BYTES):
        yield f"{name} has {plural(snapshot.bytes_behind, 'byte')} behind its snapshot, which are not loaded"
    if snapshot.only_database and contents.keys:
        yield f"the keys of database {snapshot.only_database} of {name} go into database 0"
    if snapshot.other_databases:
        others = listing([f"{plural(keys, 'key')} of database {at}" for at, keys in snapshot.other_databases.items()])
        yield f"not loaded from {name}: {others}; without a database in the URL, all are loaded"


def missing_shards(used: Collection[int]) -> list[SlotRange]:
    """Return the empty slot ranges that are too long to be a coincidence, given the number of `used` slots."""
    found = []
    for first, last in gaps(merge(used)):
        size = last - first + 1
        chance = len(used) * (1 - size / SLOTS) ** len(used)
        if used and size >= _SMALLEST_SHARD and chance < _IMPOSSIBLE:
            found.append((first, last))
    return found
