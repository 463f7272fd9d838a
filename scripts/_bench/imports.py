"""Measures how long importing the package takes, and how much the plugin slows pytest down if no test uses it."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import median

from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import clean_environment
from scripts._bench.results import spread
from scripts._bench.turns import record

_COLLECT = ("-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider")
CASES: Mapping[str, tuple[str, Sequence[str]]] = {
    "pass": ("", ("-c", "pass")),
    "import valkey_bootstrap": ("pass", ("-c", "import valkey_bootstrap")),
    "valkey_bootstrap.cluster": ("pass", ("-c", "import valkey_bootstrap; valkey_bootstrap.cluster")),
    "valkey_bootstrap.blocking.cluster": ("pass", ("-c", "import valkey_bootstrap; valkey_bootstrap.blocking.cluster")),
    "pytest": ("", _COLLECT),
    "pytest with the plugin": ("pytest", (*_COLLECT, "-p", "valkey_bootstrap.pytest_plugin")),
}
"""Case -> the case that it is compared with, and the interpreter's arguments."""


def run_imports(rounds: int, log: Callable[[str], None]) -> list[str]:
    """Measure all cases in interleaved rounds, and return the table rows, in milliseconds."""
    timings: dict[str, list[float]] = {case: [] for case in CASES}
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        Path(directory, "test_nothing.py").write_text("def test_nothing():\n    pass\n")
        # The first round does not count, since it reads all files from the disk and compiles them.
        for iteration in range(rounds + 1):
            for case, (_, arguments) in CASES.items():
                seconds = _time_python(arguments, directory)
                if iteration:
                    timings[case].append(1000 * seconds)
                    record(case, ms=1000 * seconds)
            if iteration and iteration % 10 == 0:
                log(f"round {iteration} of {rounds}")
    lines = [f"{'milliseconds':28} {'whole':22} {'more':>6}  than"]
    for case, (base, _) in CASES.items():
        overhead = f"{median(timings[case]) - median(timings[base]):6.1f}  {base}" if base else ""
        lines.append(f"{case:28} {spread(timings[case])!s:22} {overhead}".rstrip())
    return lines


def _time_python(arguments: Sequence[str], directory: str) -> float:
    # Other installed plugins must not be measured.
    env = {**clean_environment(), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    started = time.monotonic()
    result = subprocess.run(
        [sys.executable, *arguments], cwd=directory, env=env, capture_output=True, text=True, check=False
    )
    elapsed = time.monotonic() - started
    if result.returncode:
        raise BenchmarkError(
            f"`python {' '.join(arguments)}` fails: {result.stderr.strip()[-200:]}", "run it by itself"
        )
    return elapsed
