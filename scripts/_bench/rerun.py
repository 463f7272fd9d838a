"""Measures a whole test run, with pytest or with `run`: on a new cluster, on a reused one, and with pytest-redis."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from importlib.metadata import entry_points
from pathlib import Path
from typing import NamedTuple

from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import TIMEOUT, clean_environment
from scripts._bench.results import spread
from scripts._bench.turns import record
from valkey_bootstrap import ClusterSpec

PYTEST_REDIS = Path(__file__).parents[2] / ".programs/pytest-redis"
"""Where `scripts/bench` installs that plugin."""

BASELINE = "pytest-redis"

OUR_PLUGINS = ("valkey_bootstrap", "anyio", "platformdirs")
"""The pytest plugins that a user gets by installing this package."""

_CLI = (sys.executable, "-m", "valkey_bootstrap")


class Case(NamedTuple):
    """A command in a project of its own.

    Args:
        fixture: what the project's only test uses. "" if the command is not pytest.
        cleanup: the command that deletes the kept cluster, if there is one.
    """

    argv: Sequence[str]
    fixture: str = ""
    cleanup: Sequence[str] = ()


def run_rerun(specs: Sequence[ClusterSpec], server: str, runs: int, log: Callable[[str], None]) -> list[str]:
    """Run all cases in interleaved rounds, and return the table rows."""
    cases = {BASELINE: Case([*_pytest_argv(plugins=()), f"--redis-exec={server}"], "redisdb")}
    for spec in specs:
        cases |= _pytest_cases(spec)
    for spec in specs:
        cases |= _run_cases(spec)
    seconds: dict[str, list[float]] = {label: [] for label in cases}
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as name:
        projects = {label: Path(name, f"project{number}") for number, label in enumerate(cases)}
        try:
            # The first round does not count: it compiles all files, and creates the clusters to reuse.
            for iteration in range(runs + 1):
                log(f"{iteration}/{runs}")
                for label, case in cases.items():
                    elapsed = _time_case(projects[label], case)
                    if iteration:
                        seconds[label].append(elapsed)
                        record(" ".join(label.split()), seconds=elapsed)
        finally:
            for label, case in cases.items():
                if case.cleanup:
                    _time_case(projects[label], case._replace(argv=case.cleanup))
    return _format_table(seconds)


def _pytest_argv(plugins: Collection[str]) -> list[str]:
    """Let pytest load plugins automatically, as for users, except for those that only our own tests need."""
    others = {entry.name for entry in entry_points(group="pytest11")}.difference(plugins)
    return [sys.executable, "-m", "pytest", "-q", *(f"-pno:{name}" for name in sorted(others))]


def _pytest_cases(spec: ClusterSpec) -> dict[str, Case]:
    argv = [*_pytest_argv(OUR_PLUGINS), f"--valkey-runtime={spec.runtime}"]
    if spec.server:
        argv.append(f"--valkey-server={spec.server}")
    return {
        f"pytest {spec.runtime:8} new": Case(argv, "valkey_cluster_client"),
        f"pytest {spec.runtime:8} reused": Case([*argv, "--valkey-reuse"], "valkey_cluster_client", cleanup=argv),
    }


def _run_cases(spec: ClusterSpec) -> dict[str, Case]:
    argv = [*_CLI, "run", f"--runtime={spec.runtime}"]
    if spec.server:
        argv.append(f"--server={spec.server}")
    delete = ["sh", "-c", '"$@" delete "$VALKEY_CLUSTER_NAME"', "sh", *_CLI]
    return {
        f"run    {spec.runtime:8} new": Case([*argv, "true"]),
        f"run    {spec.runtime:8} reused": Case([*argv, "--reuse", "true"], cleanup=[*argv, "--reuse", *delete]),
    }


def _time_case(project: Path, case: Case) -> float:
    project.mkdir(exist_ok=True)
    test = project / "test_it.py"
    if case.fixture and not test.exists():
        test.write_text(f'def test_it({case.fixture}):\n    assert {case.fixture}.incr("visits") == 1\n')
    env = clean_environment() | {"XDG_STATE_HOME": str(project / ".state")}
    for name in ("PYTHONDONTWRITEBYTECODE", "PYTEST_DISABLE_PLUGIN_AUTOLOAD"):
        env.pop(name, None)
    if case.fixture == "redisdb":
        env["PYTHONPATH"] = str(PYTEST_REDIS)
    started = time.monotonic()
    result = subprocess.run(
        case.argv, cwd=project, env=env, capture_output=True, text=True, timeout=TIMEOUT, check=False
    )
    elapsed = time.monotonic() - started
    if result.returncode:
        raise BenchmarkError(f"the test failed: {(result.stdout + result.stderr).strip()[-500:]}", "run it by itself")
    return elapsed


def _format_table(seconds: dict[str, list[float]]) -> list[str]:
    """Return the rows. Each ratio is taken within one round."""

    def ratio(label: str, baseline: str) -> str:
        return str(spread(ours / theirs for ours, theirs in zip(seconds[label], seconds[baseline], strict=True)))

    lines = [f"{'':23} {'seconds':20} {'against pytest-redis':21} against new"]
    for label, times in seconds.items():
        against_baseline = ratio(label, BASELINE) if label.startswith("pytest ") else ""
        against_new = ratio(label, label.replace("reused", "new")) if label.endswith("reused") else ""
        lines.append(f"{label:23} {spread(times)!s:20} {against_baseline:21} {against_new}".rstrip())
    return lines
