"""Runs the commands and examples of the documentation, as a reader would."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.clients.libraries import CLIENTS, node_binary
from tests.support.commands.real import Command
from tests.support.commands.timing import FAILOVER_TIMEOUT
from tests.support.paths import PROJECT
from tests.support.prerequisites import find_server
from valkey_bootstrap import blocking
from valkey_bootstrap.runtimes.owners import is_kept

EXAMPLES = PROJECT / "examples"
FILE_BLOCK = re.compile(r'^```\w+ title="([^"]+)"\n(.*?)^```', re.DOTALL | re.MULTILINE)
SHELL_BLOCK = re.compile(r"^```sh\n(.*?)^```", re.DOTALL | re.MULTILINE)


def documented_files(page: str) -> dict[str, str]:
    """Return the code blocks of a page in docs/ by their titles, which are file names."""
    return dict(FILE_BLOCK.findall((PROJECT / "docs" / page).read_text()))


def with_failover_timeout(code: str) -> str:
    """Replace an example's node timeout with one that a busy test machine can meet."""
    return re.sub(r'(?<="cluster-node-timeout": ")\d+', str(FAILOVER_TIMEOUT), code)


@dataclass(frozen=True, slots=True)
class DocReader:
    """Runs commands in a separate directory, which is also the home directory, and without a container engine."""

    directory: Path

    @property
    def state(self) -> Path:
        """The state root of the reader's clusters."""
        return self.directory / "state" / "valkey-bootstrap"

    def env(self, more: Mapping[str, str] | None = None) -> dict[str, str]:
        """Return the commands' environment, with extra variables. The package and its CLI are available in it."""
        clean = {name: text for name, text in os.environ.items() if not name.startswith(("VALKEY_", "PYTEST_"))}
        overrides = {
            "HOME": str(self.directory),
            "XDG_STATE_HOME": str(self.directory / "state"),
            "TMPDIR": str(self.directory),
            "DOCKER_HOST": f"unix://{self.directory}/no-engine",
            "PYTHONPATH": str(PROJECT),
            "PYTHONUNBUFFERED": "1",
            "PATH": f"{self.directory / 'bin'}:{os.environ['PATH']}",
            "NO_COLOR": "1",
        }
        return {**clean, **overrides, **(more or {})}

    def run(
        self, *argv: str | Path, cwd: Path | None = None, more: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to completion."""
        return subprocess.run(
            argv,
            cwd=cwd or self.directory,
            env=self.env(more),
            capture_output=True,
            text=True,
            timeout=360,
            check=False,
        )

    def copy(self, example: str) -> Path:
        """Copy an example into the reader's directory, without the rest of the repository."""
        return Path(shutil.copytree(EXAMPLES / example, self.directory / example))


@contextmanager
def open_reader(directory: Path) -> Iterator[DocReader]:
    """Yield a reader, and check afterwards that no cluster is left, apart from those kept for reuse."""
    reader = DocReader(directory)
    command = directory / "bin" / "valkey-bootstrap"
    command.parent.mkdir()
    command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -P -m valkey_bootstrap "$@"\n')
    command.chmod(0o755)
    find_server("valkey-9.1")
    yield reader
    leftovers = blocking.clusters(runtime="process", state_root=str(reader.state))
    for record in leftovers:
        blocking.delete(record.name, runtime="process", state_root=str(reader.state))
    assert [record.name for record in leftovers if not is_kept(record.name)] == []
    Command(reader.state).assert_nothing_left()


def command_in_readme(directory: Path) -> str:
    """The last line of the commands in a project's README. Those before it install packages."""
    return (directory / "README.md").read_text().split("```")[1].splitlines()[-1]


def prepare_node(reader: DocReader) -> dict[str, str]:
    """Give the reader the packages of the tests, and return the environment variables for Node.js."""
    (reader.directory / "node_modules").symlink_to(CLIENTS / "node_modules")
    path = f"{Path(node_binary()).parent}:{reader.env()['PATH']}"
    return {"PATH": path, "npm_config_offline": "true"}


def run_suite(
    reader: DocReader, directory: Path, *args: str, more: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    # Load plugins by name: the project may not be installed, and other installed plugins are not part of the example.
    plugins = ("valkey_bootstrap.pytest_plugin", "anyio.pytest_plugin", "pytest_asyncio.plugin", "xdist")
    plugin_args = [arg for plugin in plugins for arg in ("-p", plugin)]
    return reader.run(
        sys.executable, "-m", "pytest", "-W", "error", *plugin_args, *args, cwd=directory,
        more={"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **(more or {})},
    )  # fmt: skip
