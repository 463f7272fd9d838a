"""Measures a whole pytest process with one test: on a new cluster, on a reused one, and with pytest-redis."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import TIMEOUT, clean_environment
from scripts._bench.results import spread
from valkey_bootstrap import ClusterSpec

PYTEST_REDIS = Path(__file__).parents[2] / ".programs/pytest-redis"
"""Where `scripts/bench` installs that plugin."""

BASELINE = "pytest-redis"


class Case(NamedTuple):
    """A project with one test, and the arguments of pytest."""

    fixture: str
    args: Sequence[str]


def run_rerun(specs: Sequence[ClusterSpec], server: str, runs: int, log: Callable[[str], None]) -> list[str]:
    """Run all cases in interleaved rounds, and return the table rows."""
    cases = {BASELINE: Case("redisdb", ("-p", "pytest_redis.plugin", f"--redis-exec={server}"))}
    for spec in specs:
        args = ["-p", "valkey_bootstrap.pytest_plugin", f"--valkey-runtime={spec.runtime}"]
        if spec.server:
            args.append(f"--valkey-server={spec.server}")
        cases[f"{spec.runtime:8} new"] = Case("valkey_cluster_client", args)
        cases[f"{spec.runtime:8} reused"] = Case("valkey_cluster_client", [*args, "--valkey-reuse"])
    seconds: dict[str, list[float]] = {label: [] for label in cases}
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as name:
        projects = {label: Path(name, f"project{number}") for number, label in enumerate(cases)}
        try:
            # The first round does not count: it compiles all files, and creates the clusters to reuse.
            for iteration in range(runs + 1):
                log(f"{iteration}/{runs}")
                for label, case in cases.items():
                    elapsed = _time_pytest(projects[label], case)
                    if iteration:
                        seconds[label].append(elapsed)
        finally:
            for label, case in cases.items():
                if "--valkey-reuse" in case.args:
                    _time_pytest(projects[label], case._replace(args=case.args[:-1]))  # this deletes the kept cluster
    return _format_table(seconds)


def _time_pytest(project: Path, case: Case) -> float:
    project.mkdir(exist_ok=True)
    test = project / "test_it.py"
    if not test.exists():
        test.write_text(f'def test_it({case.fixture}):\n    assert {case.fixture}.incr("visits") == 1\n')
    env = clean_environment() | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "XDG_STATE_HOME": str(project.parent / "state")}
    env.pop("PYTHONDONTWRITEBYTECODE", None)
    if case.fixture == "redisdb":
        env["PYTHONPATH"] = str(PYTEST_REDIS)
    argv = [sys.executable, "-m", "pytest", "-q", *case.args]
    started = time.monotonic()
    result = subprocess.run(argv, cwd=project, env=env, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    elapsed = time.monotonic() - started
    if result.returncode:
        raise BenchmarkError(f"the test failed: {(result.stdout + result.stderr).strip()[-500:]}", "run it by itself")
    return elapsed


def _format_table(seconds: dict[str, list[float]]) -> list[str]:
    """Return the rows. Each ratio is taken within one round."""

    def ratio(label: str, baseline: str) -> str:
        return str(spread(ours / theirs for ours, theirs in zip(seconds[label], seconds[baseline], strict=True)))

    lines = [f"{'':16} {'seconds':20} {'against pytest-redis':21} against new"]
    for label, times in seconds.items():
        against_baseline = "" if label == BASELINE else ratio(label, BASELINE)
        against_new = ratio(label, label.replace("reused", "new")) if label.endswith("reused") else ""
        lines.append(f"{label:16} {spread(times)!s:20} {against_baseline:21} {against_new}".rstrip())
    return lines
