"""Measures what `run --cluster-compat` adds to the same run on a standalone server without the flag."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

import psutil

from scripts._bench import compat_workloads
from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import clean_environment
from scripts._bench.programs import COMMAND, TIMEOUT
from scripts._bench.results import spread
from valkey_bootstrap import ClusterSpec

_SAMPLE_SECONDS = 0.02


class Usage(NamedTuple):
    """The duration of a whole run, and the CPU time and peak memory of the `run` process alone."""

    seconds: float
    cpu: float
    megabytes: float


def run_compat(specs: Sequence[ClusterSpec], runs: int, scale: float) -> Iterator[str]:
    """Yield the table's rows. The runs with and without the flag alternate, since machine speed drifts."""
    yield (
        f"{'runtime':8} {'workload':15} {'commands':>8} {'without':>8} {'with':>6}  {'ratio':17}"
        f" {'CPU s':>6} {'per CPU s':>10} {'MB':>5}"
    )
    for spec in specs:
        for name, workload in compat_workloads.WORKLOADS.items():
            commands = max(1, round(workload.commands * scale))
            application = [sys.executable, "-P", compat_workloads.__file__, name, str(commands)]
            pairs = [
                (_measure(spec, "--mode=standalone", application), _measure(spec, "--cluster-compat", application))
                for _ in range(runs)
            ]
            yield f"{spec.runtime:8} {name:15} {commands:8} {_format_pairs(pairs, commands)}"


def _format_pairs(pairs: Sequence[tuple[Usage, Usage]], commands: int) -> str:
    without, checked = (Usage(*map(median, zip(*side, strict=True))) for side in zip(*pairs, strict=True))
    ratio = spread(after.seconds / before.seconds for before, after in pairs)
    cpu = checked.cpu - without.cpu
    rate = f"{commands / cpu:.0f}" if cpu > 0 else "-"
    return (
        f"{without.seconds:8.2f} {checked.seconds:6.2f}  {ratio!s:17}"
        f" {cpu:6.2f} {rate:>10} {checked.megabytes - without.megabytes:5.1f}"
    )


def _measure(spec: ClusterSpec, flag: str, application: Sequence[str]) -> Usage:
    argv = [*COMMAND, "run", flag, f"--runtime={spec.runtime}"]
    argv += [f"--server={spec.server}"] if spec.server else []
    env = {name: value for name, value in clean_environment().items() if name != "PYTHONDONTWRITEBYTECODE"}
    cpu, peak = 0.0, 0
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory, tempfile.TemporaryFile("w+") as output:
        argv += [f"--state-root={directory}", "--", *application]
        started = time.monotonic()
        with psutil.Popen(argv, env=env, cwd=directory, stdout=output, stderr=subprocess.STDOUT) as process:
            while process.poll() is None and time.monotonic() < started + TIMEOUT:
                times = process.cpu_times()
                cpu, peak = times.user + times.system, max(peak, process.memory_info().rss)
                time.sleep(_SAMPLE_SECONDS)
            if process.poll() is None:
                process.terminate()
        seconds = time.monotonic() - started
        if process.returncode:
            output.seek(0)
            raise BenchmarkError(f"`run {flag}` exited with {process.returncode}: {output.read()}", "run it again")
    return Usage(seconds, cpu, peak / 1e6)
