"""Reads and checks all data sources before anything is loaded."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.data.file_types import MAX_COPY_BYTES, open_file, open_standard_input
from valkey_bootstrap.data.script import Script
from valkey_bootstrap.data.snapshot import Snapshot
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.transfer.directories import read_directory
from valkey_bootstrap.operations.transfer.source_summary import SourceData, summarize_sources
from valkey_bootstrap.operations.transfer.source_urls import canonical_source, is_standard_input, parse_remote_source
from valkey_bootstrap.reconcile.connections.urls import ServerUrl
from valkey_bootstrap.reconcile.deployment import Access
from valkey_bootstrap.text import plural


class UnreadableSource(UsageError):
    """A source cannot be opened, for example because it is missing. Other errors concern its contents."""

    default_code = "bad-source"


@dataclass(slots=True)
class Sources:
    """Paths of files and directories, or HOST:PORT addresses and URLs of servers, which `access` connects to.

    Args:
        data, opened: the result of `read`, and its files.
    """

    places: Sequence[str] = field(repr=False)
    access: Access
    data: SourceData | None = None
    opened: _OpenedSources | None = None

    @property
    def is_copy(self) -> bool:
        """Whether the files were small enough to be copied. Otherwise an edit also changes them here."""
        return self.opened is not None and self.opened.size <= MAX_COPY_BYTES

    async def full_names(self) -> tuple[str, ...]:
        """Return the sources in a form that works from any directory."""
        return tuple([await in_thread(canonical_source, source) for source in self.places])

    def check_paths(self) -> None:
        """Raise the error of `read` for a path that is missing or forbidden. No file is opened: it may be a pipe."""
        unreadable: dict[str, Exception] = {}
        for source in self.places:
            if is_standard_input(source) or parse_remote_source(source) is not None:
                continue
            try:
                Path(source).stat()
                if not os.access(source, os.R_OK):
                    unreadable[source] = PermissionError("Permission denied")
            except (OSError, ValueError) as error:
                unreadable[source] = error
        _refuse_unreadable(unreadable)

    async def read(
        self, reporter: Reporter, timeout: float, *, keep_going: bool = False, previous: Sources | None = None
    ) -> SourceData:
        """Return the data. The sources are read once, and later calls return the cached result.

        If they have the same bytes as the `previous` ones, they are not parsed again.
        """
        if self.data is not None:
            return self.data
        opened = await self._open(reporter, timeout)
        files = plural(len(opened.files), "file")
        with reporter.phase("check", f"Checking {files}", f"Checked {files}"):
            if previous is not None and previous.data is not None and previous.has_same_files(self.places, opened):
                self.data, self.opened = previous.data, previous.opened
                return self.data
            self.data = await in_thread(summarize_sources, opened.files, opened.complete, keep_going=keep_going)
            self.opened = opened
        for warning in self.data.warnings:
            reporter.warn(warning)
        return self.data

    def has_same_files(self, places: Sequence[str], opened: _OpenedSources) -> bool:
        """Return whether newly opened sources have the same names and bytes as these had."""
        if self.opened is None or not self.is_copy or tuple(places) != tuple(self.places):
            return False
        return opened.size == self.opened.size and opened.contents() == self.opened.contents()

    async def _open(self, reporter: Reporter, timeout: float) -> _OpenedSources:
        # Files come first: a wrong path is reported before a server has sent gigabytes.
        servers, parts = await in_thread(_open_files, self.places)
        opened = _OpenedSources()
        for server, part in zip(servers, parts, strict=True):
            if server is not None:
                from valkey_bootstrap.operations.transfer.fetch import fetch_snapshots

                part.complete = await fetch_snapshots(server, self.access, reporter, timeout)
                part.files = list(part.complete)
            opened.files += part.files
            opened.complete += part.complete
        return opened


@dataclass(slots=True)
class _OpenedSources:
    """The opened files of the sources, in load order.

    Args:
        complete: the snapshots that are known to come with all other shards of their cluster.
        unreadable: path -> the error from opening it.
    """

    files: list[Snapshot | Script] = field(default_factory=list)
    complete: list[Snapshot] = field(default_factory=list)
    unreadable: dict[str, Exception] = field(default_factory=dict)

    @property
    def size(self) -> int:
        return sum(len(file.content) for file in self.files)

    def contents(self) -> list[object]:
        """Return all that the summary of these files depends on."""
        return [(file.name, file.content[:], file in self.complete) for file in self.files]

    def add_source(self, source: str) -> None:
        if is_standard_input(source):
            self.files.append(open_standard_input())
            return
        try:
            if Path(source).is_dir():
                self._add_directory(Path(source))
            else:
                self._add_file(Path(source))
        except OSError as error:
            self.unreadable[source] = error

    def _add_directory(self, path: Path) -> None:
        directory = read_directory(path)
        for file in directory.files:
            self._add_file(file)
        self.files.sort(key=lambda file: isinstance(file, Script))
        if directory.is_backup:
            self.complete = [file for file in self.files if isinstance(file, Snapshot)]

    def _add_file(self, path: Path) -> None:
        try:
            self.files.append(open_file(path))
        except (OSError, ValueError) as error:  # ValueError: the name contains a null byte
            self.unreadable[str(path)] = error


def _open_files(places: Sequence[str]) -> tuple[list[ServerUrl | None], list[_OpenedSources]]:
    """Return for each source its server, if it is one, and its opened files."""
    servers = [parse_remote_source(source) for source in places]
    parts = [_OpenedSources() for _ in places]
    for source, server, part in zip(places, servers, parts, strict=True):
        if server is None:
            part.add_source(source)
    _refuse_unreadable({path: error for part in parts for path, error in part.unreadable.items()})
    return servers, parts


def _describe_unreadable(source: str, error: Exception) -> str:
    name = getattr(error, "filename", None) or source
    return f"`{name}` cannot be read: {getattr(error, 'strerror', None) or error}"


def _refuse_unreadable(errors: Mapping[str, Exception]) -> None:
    if not errors:
        return
    hint = "pass a file, a directory, `-` for standard input, or a server's HOST:PORT or URL"
    if any(isinstance(error, PermissionError) for error in errors.values()):
        hint = "grant this user read access to the files and their directories"
    raise UnreadableSource("; ".join(_describe_unreadable(path, error) for path, error in errors.items()), hint=hint)
