"""The interface through which tests run the CLI, against in-memory or real servers."""

from __future__ import annotations

import json
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, Protocol


class Commands(Protocol):
    """Runs CLI commands. Subclasses implement `__call__`."""

    def __call__(self, *args: str | float | Path, timeout: float = 120) -> CompletedProcess[str]:
        """Run a command, and wait for it to exit."""
        ...

    def ok(self, *args: str | float | Path) -> str:
        """Run a command, check that its exit code is 0, and return its stdout."""
        done = self(*args)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def json(self, *args: str | float | Path) -> Any:
        """Run a command as `ok` does, and return its JSON output, parsed."""
        return json.loads(self.ok(*args, "--output", "json"))

    def fails(self, code: int, *args: str | float | Path) -> str:
        """Run a command, check its exit code and that its stdout is empty, and return its stderr."""
        done = self(*args)
        assert done.returncode == code, (done.returncode, done.stdout, done.stderr)
        assert done.stdout == ""
        assert "Traceback" not in done.stderr
        return done.stderr
