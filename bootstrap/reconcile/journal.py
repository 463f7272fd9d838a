"""Saves the original settings of external servers while a command overrides them, in case the command is killed.

This package did not start external servers, so it does not know their configuration. Each command writes one file
before it changes the first setting, and deletes the file once all settings are restored. The saved values are valid for
one `run_id`: after a restart, the server uses its own configuration again.
"""

from __future__ import annotations

import fcntl
import json
import os
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from valkey_bootstrap.runtimes.file_locks import default_root, make_root, state_error

PATTERN = ".changed-*.json"

Values = Mapping[str, str]


class JournalEntry(NamedTuple):
    """The journal file of one command."""

    path: Path
    command: str  # running this command line again restores the settings
    originals: Mapping[str, Values]  # by the `run_id` of the server
    working: bool  # whether the command is still running: it holds a file lock, which is released when it exits


def read_entries() -> list[JournalEntry]:
    """Read the journal files of all commands of this user."""
    found = []
    for path in sorted(default_root().glob(PATTERN)):
        # The command may have deleted its file meanwhile, or another version of this package may have written it.
        with suppress(FileNotFoundError, ValueError, KeyError), path.open("rb") as file:
            document = json.load(file)
            found.append(JournalEntry(path, document["command"], document["originals"], _is_locked(file.fileno())))
    return found


def _is_locked(file: int) -> bool:
    try:
        # Use a shared lock, because several processes may check concurrently.
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def left_by(entries: Sequence[JournalEntry]) -> dict[str, Values]:
    """Return the original settings that killed commands did not restore, by the `run_id` of the server."""
    return {run: originals for entry in entries if not entry.working for run, originals in entry.originals.items()}


class Journal:
    """Writes the journal file of one command. The file exists until `delete` is called.

    `previous` holds the entries of other commands. The file of a killed command is deleted if `originals` covers all of
    its servers, or if it has the same command line. `originals` must therefore include the settings that the killed
    command did not restore.
    """

    def __init__(self, command: str, originals: Mapping[str, Values], before: Sequence[JournalEntry]) -> None:
        self._command = command
        self._originals: dict[str, Values] = {}
        self._locked: list[int] = []
        self._writing = threading.Lock()
        root = default_root()
        self._made_root = make_root(root)
        self._path = root / PATTERN.replace("*", os.urandom(8).hex())
        self.add(originals)
        for entry in before:
            if not entry.working and (entry.originals.keys() <= originals.keys() or entry.command == command):
                entry.path.unlink(missing_ok=True)

    def knows(self, run: str) -> bool:
        return run in self._originals

    def add(self, originals: Mapping[str, Values]) -> None:
        """Save the original settings of additional servers. Raises `RuntimeUnavailable` if the write fails."""
        # Concurrent calls would share the temporary file, and one would wait forever for its lock.
        with self._writing:
            self._originals |= originals
            self._write()

    def _write(self) -> None:
        from valkey_bootstrap.runtimes.daemons import write_private

        temporary = self._path.with_suffix(".tmp")
        document = {"command": self._command, "originals": self._originals}
        try:
            write_private(temporary, json.dumps(document).encode())
            # Lock the file before other commands can see it. The file that it replaces stays locked, because another
            # command may still be reading it.
            file = os.open(temporary, os.O_RDWR)
            self._locked.append(file)
            fcntl.flock(file, fcntl.LOCK_EX)
            os.fsync(file)
            temporary.replace(self._path)
        except OSError as error:
            raise state_error(self._path.parent, error) from error

    def release(self) -> None:
        """Unlock the file but keep it, so that the next command restores the settings that this one could not."""
        while self._locked:
            os.close(self._locked.pop())

    def forget(self) -> None:
        """Delete the file. Call this once all settings are restored."""
        self._path.unlink(missing_ok=True)
        self.release()
        if self._made_root:
            # Remove the directory that this journal created. This fails if it contains other files.
            with suppress(OSError):
                self._path.parent.rmdir()
