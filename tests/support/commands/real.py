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
from tests.support.commands.interface import CommandRunner
from tests.support.waiting import until, wait_for_exit


def _list_processes() -> list[psutil.Process]:
    """Return all processes. `psutil.process_iter` caches them, and so takes one with a reused PID for exited."""
    processes = []
    for pid in psutil.pids():
        with suppress(psutil.NoSuchProcess):
            processes.append(psutil.Process(pid))
    return processes


def _parent_pid(process: psutil.Process) -> int | None:
    """Return the parent's PID, or None if the process has exited."""
    with suppress(psutil.NoSuchProcess):
        return process.ppid()
    return None


def server_dir(process: psutil.Process) -> Path:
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
class Command(CommandRunner):
    """The command line with a state root of its own."""

    root: Path
    environment: Mapping[str, str] = field(default_factory=dict)

    def env(self) -> dict[str, str]:
        """The environment of the process."""
        clean = {name: value for name, value in os.environ.items() if not name.startswith("VALKEY_BOOTSTRAP")}
        # The command keeps logs of failed creations in the temporary directory. Here it is the test's own.
        overrides = {
            "VALKEY_BOOTSTRAP_RUNTIME": "process",
            "VALKEY_BOOTSTRAP_STATE_ROOT": str(self.root),
            "NO_COLOR": "1",
            "TMPDIR": str(self.root.parent),
            "XDG_STATE_HOME": str(self.root.parent / "home"),
        }
        return {**clean, **overrides, **self.environment}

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
        prefix = str(self.root)
        by_pid = {proc.pid: proc for proc in _list_processes() if str(server_dir(proc)).startswith(prefix)}
        parents = {proc: _parent_pid(proc) for proc in by_pid.values()}
        return [proc for proc, parent in parents.items() if parent is not None and parent not in by_pid]

    def server(self, node: str) -> psutil.Process:
        """The server of a node."""
        (server,) = [proc for proc in self.processes() if server_dir(proc).name == node]
        return server

    def assert_nothing_left(self) -> None:
        """Assert that no server or file remains."""
        # The background save process of a killed server exits a moment later.
        until(lambda: not self.processes())
        assert not self.root.exists() or list(self.root.iterdir()) == []


def kill_servers(command: Command) -> None:
    """Kill all servers below the state root."""
    servers = command.processes()
    for process in servers:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    wait_for_exit(servers)
