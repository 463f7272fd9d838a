"""Runs the commands and examples of the documentation, as a reader would."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.commands.real import Command
from tests.support.needs import find_server
from tests.support.paths import PROJECT
from valkey_bootstrap import blocking

EXAMPLES = PROJECT / "examples"


@dataclass(frozen=True, slots=True)
class Reader:
    """Runs commands in a separate directory, which is also the home directory, and without a container engine."""

    folder: Path

    @property
    def state(self) -> Path:
        """The state root of the reader's clusters."""
        return self.folder / "state" / "valkey-bootstrap"

    def env(self, more: Mapping[str, str] | None = None) -> dict[str, str]:
        """Return the commands' environment, with extra variables. The package and its CLI are available in it."""
        clean = {name: text for name, text in os.environ.items() if not name.startswith(("VALKEY_", "PYTEST_"))}
        own = {
            "HOME": str(self.folder),
            "XDG_STATE_HOME": str(self.folder / "state"),
            "TMPDIR": str(self.folder),
            "DOCKER_HOST": f"unix://{self.folder}/no-engine",
            "PYTHONPATH": str(PROJECT),
            "PYTHONUNBUFFERED": "1",
            "PATH": f"{self.folder / 'bin'}:{os.environ['PATH']}",
            "NO_COLOR": "1",
        }
        return {**clean, **own, **(more or {})}

    def run(
        self, *argv: str | Path, cwd: Path | None = None, more: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to completion."""
        return subprocess.run(
            argv, cwd=cwd or self.folder, env=self.env(more), capture_output=True, text=True, timeout=360, check=False
        )

    def copy(self, example: str) -> Path:
        """Copy an example into the reader's directory, without the rest of the repository."""
        return Path(shutil.copytree(EXAMPLES / example, self.folder / example))


@contextmanager
def reading(folder: Path) -> Iterator[Reader]:
    """Yield a reader, and check afterwards that no cluster is left."""
    made = Reader(folder)
    command = folder / "bin" / "valkey-bootstrap"
    command.parent.mkdir()
    command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -P -m valkey_bootstrap "$@"\n')
    command.chmod(0o755)
    find_server("valkey-9.1")
    yield made
    left = blocking.clusters(runtime="process", state_root=str(made.state))
    for record in left:
        blocking.delete(record.name, runtime="process", state_root=str(made.state))
    assert [record.name for record in left] == []
    Command(made.state).assert_nothing_left()


def run_suite(
    reader: Reader, folder: Path, *args: str, more: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    # Load plugins by name: the project may not be installed, and other installed plugins are not part of the example.
    plugins = ("valkey_bootstrap.pytest_plugin", "anyio.pytest_plugin", "pytest_asyncio.plugin", "xdist")
    named = [word for plugin in plugins for word in ("-p", plugin)]
    return reader.run(
        sys.executable, "-m", "pytest", "-W", "error", *named, *args, cwd=folder,
        more={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **(more or {})},
    )  # fmt: skip
