"""Measures how long a test waits for the cluster of the pytest plugin."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from scripts._bench.failures import Failure
from scripts._bench.formation import LIMIT, environment
from scripts._bench.results import spread

# The package is imported only when the first fixture is set up, so that the time for imports counts as well.
CONFTEST = """\
import json, time
import pytest

found = {}

@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef, request):
    if not found and fixturedef.argname.startswith("valkey_cluster"):
        found["began"] = time.monotonic()
        from valkey_bootstrap.runtimes import daemons
        spawn = daemons.spawn

        def noted(*args):
            pid = spawn(*args)
            found["last_start"] = time.monotonic()
            return pid

        daemons.spawn = noted
    result = yield
    if fixturedef.argname == "valkey_cluster":
        found["ready"] = time.monotonic()
    return result

@pytest.fixture
def written():
    def note():
        found["written"] = time.monotonic()
    return note

def pytest_sessionfinish():
    with open("found.json", "w") as file:
        json.dump(found, file)
"""
SUITE = """\
def test_it_is_there(valkey_cluster, written):
    client = valkey_cluster.client()
    for number in range(20):
        assert client.set(f"key{number}", number)
    written()
    client.close()
"""


@dataclass(frozen=True, slots=True)
class Waited:
    """One run. Seconds count from the moment the first of the plugin's fixtures was set up.

    Args:
        last_start: when the last server was started.
        ready: when the fixture was ready.
        written: when the test had written keys through a client.
    """

    last_start: float
    ready: float
    written: float

    @property
    def formed(self) -> float:
        """Seconds from the start of the last server until the fixture was ready."""
        return self.ready - self.last_start


def measure_fixture(server: str) -> Waited:
    """Run a suite with one test, on local processes.

    Raises:
        BenchmarkError: the test failed.
    """
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as name:
        folder = Path(name)
        (folder / "conftest.py").write_text(CONFTEST)
        (folder / "test_it.py").write_text(SUITE)
        # Use `--flag=value`: pytest would treat a separate argument as a test path.
        where = ("--valkey-runtime=process", f"--valkey-server={server}")
        line = [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-p",
            "valkey_bootstrap.pytest_plugin",
            "-p",
            "no:cacheprovider",
            *where,
        ]
        # XDG_STATE_HOME is where clusters of local processes are stored by default.
        variables = {**environment(), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "XDG_STATE_HOME": str(folder / "state")}
        done = subprocess.run(
            line, cwd=folder, env=variables, capture_output=True, text=True, timeout=LIMIT, check=False
        )
        if done.returncode:
            raise Failure(f"the suite failed: {done.stdout.strip()[-500:]}", "run it by itself")
        found = json.loads((folder / "found.json").read_text())
    began = found.pop("began")
    return Waited(**{name: at - began for name, at in found.items()})


def run_fixture(runs: int, server: str, tell: Callable[[str], None]) -> list[str]:
    """Return the table rows, in seconds."""
    found = []
    for turn in range(runs):
        found.append(run := measure_fixture(server))
        tell(f"{turn + 1}/{runs}  {run.formed:.2f} s until ready, written {run.written:.2f} s")
    columns = [[run.last_start, run.formed, run.ready, run.written] for run in found]
    return [
        f"{'last start':20} {'until ready':20} {'ready':20} written",
        " ".join(f"{spread(column)!s:20}" for column in zip(*columns, strict=True)).rstrip(),
    ]
