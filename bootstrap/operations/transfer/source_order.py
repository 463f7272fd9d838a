"""Refuses a snapshot that has a key of an earlier source. Loading keeps existing keys, so that key would be lost."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.data.script import ScriptLine, read_line_batch
from valkey_bootstrap.data.small_keys import SmallKeys
from valkey_bootstrap.data.snapshot import Snapshot
from valkey_bootstrap.operations.transfer.command_table import CommandTable
from valkey_bootstrap.operations.transfer.source_summary import CommandFile, SnapshotGroup, SourceData
from valkey_bootstrap.operations.transfer.verify_keys import quote_name
from valkey_bootstrap.reconcile.rules.command_info import Keys

ORDER_HINT = "sources are loaded in order: pass snapshots before the command files that change their keys"


async def check_source_order(data: SourceData, table: CommandTable) -> None:
    """Raise `UsageError` if a snapshot has a key that an earlier source writes. No key is queried."""
    parts = list(data.parts)
    while parts and isinstance(parts[-1], CommandFile):
        parts.pop()
    # The usual order, snapshots and then commands, needs no check.
    if len(parts) <= 1:
        return
    written = _WrittenKeys()
    for part in parts:
        if isinstance(part, CommandFile):
            await written.add_commands(part, table)
        else:
            await in_thread(written.refuse_conflicts, part)
            if part is not parts[-1]:
                await in_thread(written.add_snapshots, part)


@dataclass(slots=True)
class _WrittenKeys:
    """The keys that the sources so far leave in the cluster.

    Args:
        origins: database -> key -> the file, or its line, that first writes it.
    """

    origins: dict[int, dict[bytes, str]] = field(default_factory=dict)
    _database: int = 0

    async def add_commands(self, file: CommandFile, table: CommandTable) -> None:
        self._database = 0
        remaining = file.script.lines()
        while lines := await in_thread(read_line_batch, remaining):
            keys = await table.find_keys(lines)
            for line in lines:
                self._add_line(file.name, line, keys[line.number])

    def _add_line(self, file: str, line: ScriptLine, keys: Keys) -> None:
        origins = self.origins.setdefault(self._database, {})
        match [line.args[0].upper(), *line.args[1:2]]:
            case [b"SELECT", number] if number.isdigit():
                self._database = int(number)
            case [b"FLUSHALL", *_]:
                self.origins.clear()
            case [b"FLUSHDB", *_]:
                origins.clear()
            case [b"DEL" | b"UNLINK", *_]:
                for key in keys:
                    origins.pop(key, None)
            case _:
                for key in keys:
                    origins.setdefault(key, f"line {line.number} of `{file}`")

    def add_snapshots(self, group: SnapshotGroup) -> None:
        for snapshot in group.files:
            origin = f"`{snapshot.name}`"
            for database, names in _read_names(snapshot):
                self.origins.setdefault(database, {}).update(dict.fromkeys(names, origin))

    def refuse_conflicts(self, group: SnapshotGroup) -> None:
        if not any(self.origins.values()):
            return
        for snapshot in group.files:
            for database, names in _read_names(snapshot):
                origins = self.origins.get(database, {})
                for name in filter(origins.__contains__, names):
                    reason = f"has the key {quote_name(name)}, which would be skipped: {origins[name]} uses it first"
                    raise snapshot.source_error(f"{reason}; nothing was loaded", ORDER_HINT)


def _read_names(snapshot: Snapshot) -> Iterator[tuple[int, Sequence[bytes]]]:
    """Yield a database with some of its keys, until all keys are listed."""
    for key in snapshot.read_keys():
        yield key.database, key.names() if isinstance(key, SmallKeys) else [key.name]
