"""Runs a user's test suite with the plugin, in a pytest subprocess."""

from __future__ import annotations

import importlib.metadata
import os
import subprocess
import sys
import textwrap
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.commands.real import Command
from tests.support.paths import PROJECT


@dataclass(frozen=True, slots=True)
class Suite:
    """A directory with tests, and the state root that their clusters are kept under."""

    directory: Path
    command: Command
    environment: Mapping[str, str] = field(default_factory=dict)
    installed: bool = False
    """Load all plugins that are installed, as users do. Without them, pytest starts three times as fast."""

    def write(self, name: str, text: str) -> None:
        """Write a file of the suite."""
        (self.directory / name).write_text(textwrap.dedent(text))

    def spec(self, **fields: object) -> None:
        """Write a conftest.py with the specification of `valkey_cluster`."""
        fields = {"nodes": 1, "replicas": 0, "runtime": "process", "state_root": str(self.command.root)} | fields
        self.write(
            "conftest.py",
            f"""
            import pytest

            @pytest.fixture(scope="session")
            def valkey_cluster_spec():
                return {fields!r}
            """,
        )

    def argv(self, *args: str) -> list[str]:
        """The command line of a run."""
        entry_points = self.installed and importlib.metadata.entry_points(group="pytest11", name="valkey_bootstrap")
        plugins = [] if entry_points else ["valkey_bootstrap.pytest_plugin"]
        plugins += ["no:asyncio"] if self.installed else ["anyio.pytest_plugin", "xdist"]
        named = [word for each in (*plugins, "no:cacheprovider") for word in ("-p", each)]
        # All output, so that nothing hides in a report.
        return [sys.executable, "-m", "pytest", *named, "-q", "-rA", *args]

    def env(self) -> dict[str, str]:
        """The environment of a run."""
        clean = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST", "VALKEY"))}
        temporary = self.directory.parent / "tmp"
        temporary.mkdir(exist_ok=True)
        own = {
            "PYTHONPATH": str(PROJECT), "TMPDIR": str(temporary),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "" if self.installed else "1",
        }  # fmt: skip
        return {**clean, **own, **self.environment}

    def __call__(self, *args: str, code: int = 0, timeout: float = 90) -> str:
        """Run the suite, which must exit with this code and leave nothing behind. Return its output."""
        done = subprocess.run(
            self.argv(*args),
            cwd=self.directory,
            env=self.env(),
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        output = done.stdout + done.stderr
        assert done.returncode == code, output
        self.command.assert_nothing_left()
        assert list((self.directory.parent / "tmp").glob("valkey-bootstrap-pytest-*")) == []
        return output
