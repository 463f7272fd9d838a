"""The interface through which tests run the CLI, against in-memory or real servers."""

from __future__ import annotations

import json
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, Protocol


class CommandRunner(Protocol):
    """Runs CLI commands. Subclasses implement `__call__`."""

    def __call__(self, *args: str | float | Path, timeout: float = 120) -> CompletedProcess[str]:
        """Run a command, and wait for it to exit."""
        ...

    def ok(self, *args: str | float | Path) -> str:
        """Run a command, check that its exit code is 0, and return its stdout."""
        result = self(*args)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def json(self, *args: str | float | Path) -> Any:
        """Run a command as `ok` does, and return its JSON output, parsed."""
        return json.loads(self.ok(*args, "--output", "json"))

    def fails(self, code: int, *args: str | float | Path) -> str:
        """Run a command, check its exit code and that its stdout is empty, and return its stderr."""
        result = self(*args)
        assert result.returncode == code, (result.returncode, result.stdout, result.stderr)
        assert result.stdout == ""
        assert "Traceback" not in result.stderr
        return result.stderr
