"""Reads and checks all data sources before anything is loaded."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.data.file_types import open_file, open_standard_input
from valkey_bootstrap.data.script import Script
from valkey_bootstrap.data.snapshot import Snapshot
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.transfer.directories import read_directory
from valkey_bootstrap.operations.transfer.source_summary import SourceData, summarize_sources
from valkey_bootstrap.operations.transfer.source_urls import canonical_source, is_standard_input, parse_remote_source
from valkey_bootstrap.reconcile.deployment import Access
from valkey_bootstrap.text import plural


@dataclass(slots=True)
class Sources:
    """Paths of files and directories, or HOST:PORT addresses and URLs of servers, which `access` connects to.

    `was_loaded` is whether the cluster has accepted this data before. A reset then need not validate or record it.
    """

    places: Sequence[str] = field(repr=False)
    access: Access
    was_loaded: bool = False
    _data: SourceData | None = None

    async def full_names(self) -> tuple[str, ...]:
        """Return the sources in a form that works from any directory."""
        return tuple([await in_thread(canonical_source, source) for source in self.places])

    def check_paths(self) -> None:
        """Raise the error of `read` for a path that is missing or forbidden. No file is opened: it may be a pipe."""
        unreadable = []
        for source in self.places:
            if is_standard_input(source) or parse_remote_source(source) is not None:
                continue
            try:
                Path(source).stat()
                if not os.access(source, os.R_OK):
                    unreadable.append(_describe_unreadable(source, PermissionError("Permission denied")))
            except (OSError, ValueError) as error:
                unreadable.append(_describe_unreadable(source, error))
        _refuse_unreadable(unreadable)

    async def read(self, reporter: Reporter, timeout: float, *, keep_going: bool = False) -> SourceData:
        """Return the data. The sources are read once, and later calls return the cached result."""
        if self._data is None:
            opened = await self._open(reporter, timeout)
            files = plural(len(opened.files), "file")
            with reporter.phase("check", f"Checking {files}", f"Checked {files}"):
                summarize = partial(summarize_sources, keep_going=keep_going)
                self._data = await in_thread(summarize, opened.files, opened.complete)
            for warning in self._data.warnings:
                reporter.warn(warning)
        return self._data

    async def _open(self, reporter: Reporter, timeout: float) -> _OpenedSources:
        # Files come first: a wrong path is reported before a server has sent gigabytes.
        servers = [await in_thread(parse_remote_source, source) for source in self.places]
        parts = [_OpenedSources() for _ in self.places]
        for source, server, part in zip(self.places, servers, parts, strict=True):
            if server is None:
                await in_thread(part.add_source, source)
        _refuse_unreadable([reason for part in parts for reason in part.unreadable])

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
        unreadable: the reasons why files could not be read.
    """

    files: list[Snapshot | Script] = field(default_factory=list)
    complete: list[Snapshot] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)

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
            self.unreadable.append(_describe_unreadable(source, error))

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
            self.unreadable.append(_describe_unreadable(str(path), error))


def _describe_unreadable(source: str, error: Exception) -> str:
    name = getattr(error, "filename", None) or source
    return f"`{name}` cannot be read: {getattr(error, 'strerror', None) or error}"


def _refuse_unreadable(reasons: Sequence[str]) -> None:
    if not reasons:
        return
    hint = "pass a file, a directory, `-` for standard input, or a server's HOST:PORT or URL"
    if any("Permission denied" in reason for reason in reasons):
        hint = "grant this user read access to the files and their directories"
    raise UsageError("; ".join(reasons), code="bad-source", hint=hint)
