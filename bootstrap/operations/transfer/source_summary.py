"""Reads all source files once, summarizes their contents, and refuses those that lack a part of the data."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations, groupby
from typing import NamedTuple

from valkey_bootstrap.data.file_types import MAX_COPY_BYTES
from valkey_bootstrap.data.mapped_file import AOF_HINT
from valkey_bootstrap.data.script import Script, ScriptSummary
from valkey_bootstrap.data.snapshot import Snapshot
from valkey_bootstrap.data.snapshot_summary import SnapshotSummary, scan_snapshot
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.transfer.script_groups import Batch
from valkey_bootstrap.planning.slots import SLOTS, SlotRange, format_ranges, gaps, merge, slots_text
from valkey_bootstrap.text import listing, plural

_MIN_SHARD_SLOTS = SLOTS // 50
"""A shorter range of empty slots is not treated as a missing shard."""
_NEGLIGIBLE_PROBABILITY = 1e-12
"""The probability below which empty slots are not a coincidence. Key names are less random than the model assumes."""

MAX_CACHED_COMMANDS = 100_000
MAX_CACHED_BYTES = MAX_COPY_BYTES
"""The limits for caching command files, in total. A larger file is not copied, so its edits take effect."""

_AOF_PART = re.compile(r"\.\d+\.(base|incr)\.(aof|rdb)[^/]*$")
_PARTIAL_HINT = "to load incomplete data, use `valkey-bootstrap load --keep-going`"


@dataclass(frozen=True, slots=True)
class SnapshotGroup:
    """Consecutive snapshots among the sources. They are loaded together, as the shards of one cluster."""

    files: Mapping[Snapshot, SnapshotSummary]


@dataclass(frozen=True, slots=True)
class CommandFile:
    """A command file. `prepared` has its lines, parsed and encoded, once a reset has cached them."""

    script: Script
    summary: ScriptSummary
    prepared: list[Batch] = field(default_factory=list, repr=False, compare=False)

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
        return {snapshot: summary for files in groups for snapshot, summary in files.items()}

    @property
    def scripts(self) -> list[CommandFile]:
        return [part for part in self.parts if isinstance(part, CommandFile)]

    @property
    def has_saved_functions(self) -> bool:
        return any(snapshot.functions for snapshot in self.snapshots)

    @property
    def needs_server_check(self) -> bool:
        """Whether it has commands or function libraries, which only a server can validate."""
        return bool(self.scripts) or self.has_saved_functions

    @property
    def can_cache_commands(self) -> bool:
        commands = sum(file.summary.total for file in self.scripts)
        size = sum(len(file.script.content) for file in self.scripts)
        return commands <= MAX_CACHED_COMMANDS and size <= MAX_CACHED_BYTES


def summarize_sources(
    files: Sequence[Snapshot | Script], complete: Collection[Snapshot], *, keep_going: bool = False
) -> SourceData:
    """Read the files. Raises `UsageError` for one that cannot be loaded.

    Args:
        complete: the snapshots that are known to lack no shard.
        keep_going: accept files that have only a part of the data, and lines that cannot be parsed.
    """
    parts: list[SnapshotGroup | CommandFile] = []
    for _, consecutive in groupby(files, key=lambda file: isinstance(file, Snapshot)):
        group = list(consecutive)
        snapshots = [file for file in group if isinstance(file, Snapshot)]
        if snapshots:
            parts.append(_summarize_snapshots(snapshots))
        parts += [CommandFile(file, file.scan(keep_going=keep_going)) for file in group if isinstance(file, Script)]
    data = SourceData(parts)
    warnings = [warning for file in data.snapshots.items() for warning in _database_warnings(*file)]
    for missing in (*_find_partial_files(files), *_find_missing_shards(data.snapshots, complete)):
        if not keep_going:
            raise UsageError(missing.message, code="bad-source", hint=f"{missing.remedy}; {_PARTIAL_HINT}")
        warnings.append(missing.message)
    return SourceData(parts, warnings)


def _summarize_snapshots(snapshots: Sequence[Snapshot]) -> SnapshotGroup:
    # For a single file, it is enough to know that no shard is missing.
    enough_slots = SLOTS if len(snapshots) > 1 else SLOTS - _MIN_SHARD_SLOTS
    files = {snapshot: scan_snapshot(snapshot, enough_slots=enough_slots) for snapshot in snapshots}
    for first, second in combinations(files, 2):
        shared_slots = files[first].slots & files[second].slots
        if shared_slots:
            hint = "pass one file per shard, omitting its replicas' files; or load them one at a time"
            raise first.source_error(f"and `{second.name}` both have keys in {slots_text(shared_slots)}", hint)
    return SnapshotGroup(files)


class _MissingData(NamedTuple):
    message: str
    remedy: str


def _find_partial_files(files: Sequence[Snapshot | Script]) -> Iterator[_MissingData]:
    for file in files:
        if _AOF_PART.search(file.name) or (isinstance(file, Snapshot) and file.is_aof_base):
            yield _MissingData(f"`{file.name}` is only one file of an AOF: its other files have more writes", AOF_HINT)
        if isinstance(file, Snapshot) and file.trailing_bytes:
            message = f"`{file.name}` has {plural(file.trailing_bytes, 'byte')} of other data after its snapshot"
            yield _MissingData(message, "pass each snapshot as a file of its own")


def _find_missing_shards(
    snapshots: Mapping[Snapshot, SnapshotSummary], complete: Collection[Snapshot]
) -> Iterator[_MissingData]:
    shards = [snapshot for snapshot in snapshots if snapshot.may_be_shard and snapshot not in complete]
    missing = missing_shards({slot for shard in shards for slot in snapshots[shard].slots})
    if missing:
        names = listing([f"`{shard.name}`" for shard in shards], 3)
        message = f"the snapshot of a shard is missing: no key from {names} is in slots {format_ranges(missing)}"
        yield _MissingData(message, "pass one file per shard, or the HOST:PORT of a node")


def _database_warnings(snapshot: Snapshot, summary: SnapshotSummary) -> Iterator[str]:
    name = f"`{snapshot.name}`"
    if snapshot.only_database and summary.keys:
        yield f"keys from database {snapshot.only_database} of {name} are loaded into database 0"
    if snapshot.other_databases:
        others = listing([f"{plural(keys, 'key')} in database {db}" for db, keys in snapshot.other_databases.items()])
        yield f"not loaded from {name}: {others}; omit the database from the URL to load all of them"


def missing_shards(used: Collection[int]) -> list[SlotRange]:
    """Return the empty slot ranges that are too long to be a coincidence, given the number of `used` slots."""
    ranges = []
    for first, last in gaps(merge(used)):
        size = last - first + 1
        probability = len(used) * (1 - size / SLOTS) ** len(used)
        if used and size >= _MIN_SHARD_SLOTS and probability < _NEGLIGIBLE_PROBABILITY:
            ranges.append((first, last))
    return ranges
