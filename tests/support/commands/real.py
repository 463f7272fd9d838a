"""Runs the command line as a process, on real servers."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

import psutil

from tests.support.commands import prefork
from tests.support.commands.interface import Commands
from tests.support.waiting import await_end, until


def _parent(process: psutil.Process) -> int | None:
    """Return the parent's PID, or None if the process has exited."""
    with suppress(psutil.NoSuchProcess):
        return process.ppid()
    return None


def folder_of(process: psutil.Process) -> Path:
    """Return a server's directory: that of its log, or else its working directory. Return / if it has exited.

    A server that was just started already has its log open, but still has the command's working directory.
    """
    with suppress(OSError):
        output = Path(f"/proc/{process.pid}/fd/1").readlink()
        if output.name == "server.log":
            return output.parent
    with suppress(psutil.Error):
        return Path(process.cwd() or "/")
    return Path("/")


@dataclass(frozen=True, slots=True)
class Command(Commands):
    """The command line with a state root of its own."""

    root: Path
    environment: Mapping[str, str] = field(default_factory=dict)

    def env(self) -> dict[str, str]:
        """The environment of the process."""
        clean = {name: value for name, value in os.environ.items() if not name.startswith("VALKEY_BOOTSTRAP")}
        # The command keeps logs of failed creations in the temporary directory. Here it is the test's own.
        own = {
            "VALKEY_BOOTSTRAP_RUNTIME": "process",
            "VALKEY_BOOTSTRAP_STATE_ROOT": str(self.root),
            "NO_COLOR": "1",
            "TMPDIR": str(self.root.parent),
            "XDG_STATE_HOME": str(self.root.parent / "home"),
        }
        return {**clean, **own, **self.environment}

    def argv(self, *args: str | float | Path) -> list[str]:
        """The whole command line."""
        return [*prefork.COMMAND, *map(str, args)]

    def __call__(self, *args: str | float | Path, timeout: float = 120) -> subprocess.CompletedProcess[str]:
        """Run a command to completion."""
        return prefork.run(self.argv(*args), env=self.env(), timeout=timeout)

    def start(self, *args: str | float | Path, stdout: IO[str] | None = None) -> prefork.Process:
        """Run in the background. stderr is a pipe, and so is stdout if no file is given."""
        return prefork.start(self.argv(*args), env=self.env(), stdout=stdout)

    def processes(self) -> list[psutil.Process]:
        """The servers whose directories are below the state root, without the children that save their data."""
        below = str(self.root)
        found = {each.pid: each for each in psutil.process_iter() if str(folder_of(each)).startswith(below)}
        parents = {each: _parent(each) for each in found.values()}
        return [each for each, parent in parents.items() if parent is not None and parent not in found]

    def server(self, node: str) -> psutil.Process:
        """The server of a node."""
        (found,) = [each for each in self.processes() if folder_of(each).name == node]
        return found

    def assert_nothing_left(self) -> None:
        """Assert that no server or file remains."""
        # The background save process of a killed server exits a moment later.
        until(lambda: not self.processes())
        assert not self.root.exists() or list(self.root.iterdir()) == []


def end_servers(command: Command) -> None:
    """Kill all servers below the state root."""
    left = command.processes()
    for process in left:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    await_end(left)
