"""Measures how long a test waits for the cluster of the pytest plugin."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import TIMEOUT, clean_environment
from scripts._bench.results import spread
from scripts._bench.turns import record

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
        spawn = daemons.spawn_server

        def noted(*args):
            pid = spawn(*args)
            found["last_start"] = time.monotonic()
            return pid

        daemons.spawn_server = noted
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
class FixtureTimings:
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


def run_suite(conftest: str, suite: str, flags: Sequence[str]) -> Any:
    """Run pytest with only this project's plugin, and return the content of the ``found.json`` that the suite writes.

    Raises:
        BenchmarkError: the test failed.
    """
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as name:
        directory = Path(name)
        (directory / "conftest.py").write_text(conftest)
        (directory / "test_it.py").write_text(suite)
        argv = [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-p",
            "valkey_bootstrap.pytest_plugin",
            "-p",
            "no:cacheprovider",
            *flags,
        ]
        # XDG_STATE_HOME is where clusters of local processes are stored by default.
        env = {**clean_environment(), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "XDG_STATE_HOME": str(directory / "state")}
        result = subprocess.run(
            argv, cwd=directory, env=env, capture_output=True, text=True, timeout=TIMEOUT, check=False
        )
        if result.returncode:
            raise BenchmarkError(f"the suite failed: {result.stdout.strip()[-500:]}", "run it by itself")
        return json.loads((directory / "found.json").read_text())


def measure_fixture(server: str) -> FixtureTimings:
    """Run a suite with one test, on local processes."""
    # Use `--flag=value`: pytest would treat a separate argument as a test path.
    timestamps = run_suite(CONFTEST, SUITE, ("--valkey-runtime=process", f"--valkey-server={server}"))
    started = timestamps.pop("began")
    return FixtureTimings(**{name: at - started for name, at in timestamps.items()})


def run_fixture(runs: int, server: str, log: Callable[[str], None]) -> list[str]:
    """Return the table rows, in seconds."""
    timings = []
    for iteration in range(runs):
        timings.append(run := measure_fixture(server))
        log(f"{iteration + 1}/{runs}  {run.formed:.2f} s until ready, written {run.written:.2f} s")
        record("fixture", seconds_to_ready=run.ready, seconds_to_written=run.written)
    columns = [[run.last_start, run.formed, run.ready, run.written] for run in timings]
    return [
        f"{'last start':20} {'until ready':20} {'ready':20} written",
        " ".join(f"{spread(column)!s:20}" for column in zip(*columns, strict=True)).rstrip(),
    ]
