"""Reads and checks all data sources before anything is loaded."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.data.file_types import open_file, open_standard_input
from valkey_bootstrap.data.script import Script
from valkey_bootstrap.data.snapshot import Snapshot
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.transfer.directories import read_folder
from valkey_bootstrap.operations.transfer.source_summary import SourceData, survey
from valkey_bootstrap.operations.transfer.source_urls import full_name, is_standard_input, server_at
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.deployment import Access


@dataclass(slots=True)
class Sources:
    """Paths of files and directories, or HOST:PORT addresses and URLs of servers, which `access` connects to.

    `was_loaded` is whether the cluster has accepted this data before, in which case the next load skips the checks.
    """

    places: Sequence[str] = field(repr=False)
    access: Access
    was_loaded: bool = False
    _data: SourceData | None = None

    async def full_names(self) -> tuple[str, ...]:
        """Return the sources in a form that works from any directory."""
        return tuple([await in_thread(full_name, place) for place in self.places])

    async def read(self, reporter: Reporter, timeout: float) -> SourceData:
        """Return the data. The sources are read once, and later calls return the cached result."""
        if self._data is None:
            opened = await self._open(reporter, timeout)
            files = plural(len(opened.files), "file")
            with reporter.phase("check", f"Checking {files}", f"Checked {files}"):
                self._data = await in_thread(survey, opened.files, opened.complete)
            for warning in (*opened.warnings, *self._data.warnings):
                reporter.warn(warning)
        return self._data

    async def _open(self, reporter: Reporter, timeout: float) -> _Opened:
        # Files come first: a wrong path is reported before a server has sent gigabytes.
        servers = [await in_thread(server_at, place) for place in self.places]
        parts = [_Opened() for _ in self.places]
        for place, server, part in zip(self.places, servers, parts, strict=True):
            if server is None:
                await in_thread(part.add_place, place)
        _refuse_unreadable([reason for part in parts for reason in part.unreadable])

        opened = _Opened()
        for server, part in zip(servers, parts, strict=True):
            if server is not None:
                from valkey_bootstrap.operations.transfer.fetch import fetch

                part.complete = await fetch(server, self.access, reporter, timeout)
                part.files = list(part.complete)
            opened.files += part.files
            opened.complete += part.complete
            opened.warnings += part.warnings
        return opened


@dataclass(slots=True)
class _Opened:
    """The opened files of the sources, in load order.

    Args:
        complete: the snapshots that are known to come with all other shards of their cluster.
        unreadable: the reasons why files could not be read.
    """

    files: list[Snapshot | Script] = field(default_factory=list)
    complete: list[Snapshot] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)

    def add_place(self, place: str) -> None:
        if is_standard_input(place):
            self.files.append(open_standard_input())
            return
        try:
            if Path(place).is_dir():
                self._add_folder(Path(place))
            else:
                self._add_file(Path(place))
        except OSError as error:
            self._note_unreadable(place, error)

    def _add_folder(self, path: Path) -> None:
        folder = read_folder(path)
        for file in folder.files:
            self._add_file(file)
        self.files.sort(key=lambda file: isinstance(file, Script))
        if folder.saved:
            self.complete = [file for file in self.files if isinstance(file, Snapshot)]
        if folder.warning:
            self.warnings.append(folder.warning)

    def _add_file(self, path: Path) -> None:
        try:
            self.files.append(open_file(path))
        except (OSError, ValueError) as error:  # ValueError: the name contains a null byte
            self._note_unreadable(str(path), error)

    def _note_unreadable(self, place: str, error: Exception) -> None:
        name = getattr(error, "filename", None) or place
        self.unreadable.append(f"`{name}` cannot be read: {getattr(error, 'strerror', None) or error}")


def _refuse_unreadable(reasons: Sequence[str]) -> None:
    if not reasons:
        return
    hint = "a source is a file, a folder, `-` for standard input, or HOST:PORT or the URL of a server"
    if any("Permission denied" in reason for reason in reasons):
        hint = "let this user read the files, and open their folders"
    raise UsageError("; ".join(reasons), code="bad-source", hint=hint)
