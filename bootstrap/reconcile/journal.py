"""Saves the original settings of external servers while a command overrides them, in case the command is killed.

This package did not start external servers, so it does not know their configuration. Each command writes one file
before it changes the first setting, and deletes the file once all settings are restored. The saved values are valid for
one `run_id`: after a restart, the server uses its own configuration again.
"""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from valkey_bootstrap import platforms
from valkey_bootstrap.runtimes.state_root import create_state_root, default_state_root, state_errors

PATTERN = ".changed-*.json"

SettingValues = Mapping[str, str]


class JournalEntry(NamedTuple):
    """The journal file of one command."""

    path: Path
    command: str  # running this command line again restores the settings
    originals: Mapping[str, SettingValues]  # by the `run_id` of the server
    active: bool  # whether the command is still running: it holds a file lock, which is released when it exits


def read_entries() -> list[JournalEntry]:
    """Read the journal files of all commands of this user."""
    entries = []
    for path in sorted(default_state_root().glob(PATTERN)):
        # The command may have deleted its file meanwhile, or another version of this package may have written it.
        with suppress(FileNotFoundError, ValueError, KeyError), path.open("rb") as file:
            document = json.load(file)
            active = platforms.is_file_held(path, file.fileno())
            entries.append(JournalEntry(path, document["command"], document["originals"], active))
    return entries


def unrestored_settings(entries: Sequence[JournalEntry]) -> dict[str, SettingValues]:
    """Return the original settings that killed commands did not restore, by the `run_id` of the server."""
    return {run_id: originals for entry in entries if not entry.active for run_id, originals in entry.originals.items()}


class Journal:
    """Writes the journal file of one command. The file exists until `delete` is called.

    `previous` holds the entries of other commands. The file of a killed command is deleted if `originals` covers all of
    its servers, or if it has the same command line. `originals` must therefore include the settings that the killed
    command did not restore.
    """

    def __init__(self, command: str, originals: Mapping[str, SettingValues], previous: Sequence[JournalEntry]) -> None:
        self._command = command
        self._originals: dict[str, SettingValues] = {}
        self._locked_fds: list[int] = []
        self._write_lock = threading.Lock()
        root = default_state_root()
        self._created_root = create_state_root(root)
        self._path = root / PATTERN.replace("*", os.urandom(8).hex())
        self.add(originals)
        for entry in previous:
            if not entry.active and (entry.originals.keys() <= originals.keys() or entry.command == command):
                entry.path.unlink(missing_ok=True)

    def has_server(self, run_id: str) -> bool:
        return run_id in self._originals

    def add(self, originals: Mapping[str, SettingValues]) -> None:
        """Save the original settings of additional servers. Raises `RuntimeUnavailable` if the write fails."""
        # Concurrent calls would share the temporary file.
        with self._write_lock:
            self._originals |= originals
            self._write()

    def _write(self) -> None:
        from valkey_bootstrap.runtimes.daemons import write_private

        temporary = self._path.with_suffix(".tmp")
        document = {"command": self._command, "originals": self._originals}
        with state_errors(self._path.parent):
            write_private(temporary, json.dumps(document).encode())
            # Lock the file before other commands can see it. The file that it replaces stays locked, because another
            # command may still be reading it.
            self._locked_fds.append(platforms.hold_file(temporary))
            with temporary.open("r+b") as file:
                os.fsync(file.fileno())
            temporary.replace(self._path)

    def release(self) -> None:
        """Unlock the file but keep it, so that the next command restores the settings that this one could not."""
        while self._locked_fds:
            os.close(self._locked_fds.pop())

    def delete(self) -> None:
        """Delete the file. Call this once all settings are restored."""
        self._path.unlink(missing_ok=True)
        self.release()
        if self._created_root:
            # Remove the directory that this journal created. This fails if it contains other files.
            with suppress(OSError):
                self._path.parent.rmdir()
