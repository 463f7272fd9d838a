"""Measures what `run --cluster-compat` adds to the same run on a standalone server without the flag.

With `--monitor`, the check follows a server that an enclosing `run` has created.
"""

from __future__ import annotations

import shlex
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import product
from statistics import median
from typing import NamedTuple

import psutil

from scripts._bench import compat_workloads
from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import clean_environment
from scripts._bench.programs import COMMAND, TIMEOUT
from scripts._bench.results import spread
from scripts._bench.turns import record
from valkey_bootstrap import ClusterSpec

_SAMPLE_SECONDS = 0.02
_HAS_ERRORS = 7
_APPLICATION = ["-P", compat_workloads.__file__]


class Usage(NamedTuple):
    """From the start of the application: the duration, and the CPU time and added memory of the `run` process."""

    seconds: float
    cpu: float
    megabytes: float


def run_compat(specs: Sequence[ClusterSpec], runs: int, scale: float, only: str = "") -> Iterator[str]:
    """Yield the table's rows. All workloads and kinds of run alternate, since machine speed drifts."""
    yield (
        f"{'runtime':8} {'server':8} {'workload':15} {'commands':>8} {'without':>8} {'with':>6}  {'ratio':17}"
        f" {'CPU s':>6} {'per CPU s':>10} {'MB':>5}"
    )
    workloads = {name: workload for name, workload in compat_workloads.WORKLOADS.items() if only in name}
    for spec in specs:
        sizes = {name: max(2, round(workload.commands * scale)) for name, workload in workloads.items()}
        if spec.runtime == "docker":
            sizes.pop("connections", None)  # Docker's proxy runs out of ports
        usages: dict[tuple[str, str], list[Usage]] = defaultdict(list)
        for _, (name, commands), kind in product(range(runs), sizes.items(), ("none", "own", "monitor")):
            application = [sys.executable, "-P", compat_workloads.__file__, name, str(commands)]
            usage = _measure(spec, kind, application)
            usages[kind, name].append(usage)
            if kind != "none":
                record(
                    f"{spec.runtime}, {kind}, {name}", seconds=usage.seconds, CPU_seconds=usage.cpu, MB=usage.megabytes
                )
        for kind, (name, commands) in product(("own", "monitor"), sizes.items()):
            pairs = list(zip(usages["none", name], usages[kind, name], strict=True))
            yield f"{spec.runtime:8} {kind:8} {name:15} {commands:8} {_format_pairs(pairs, commands)}"


def _format_pairs(pairs: Sequence[tuple[Usage, Usage]], commands: int) -> str:
    without, checked = (Usage(*map(median, zip(*side, strict=True))) for side in zip(*pairs, strict=True))
    ratio = spread(after.seconds / before.seconds for before, after in pairs)
    rate = f"{commands / checked.cpu:.0f}" if checked.cpu > 0 else "-"
    return (
        f"{without.seconds:8.2f} {checked.seconds:6.2f}  {ratio!s:17}"
        f" {checked.cpu:6.2f} {rate:>10} {checked.megabytes:5.1f}"
    )


def _measure(spec: ClusterSpec, kind: str, application: Sequence[str]) -> Usage:
    argv = [*COMMAND, "run", "--cluster-compat" if kind == "own" else "--mode=standalone", "--port=auto"]
    argv += [f"--runtime={spec.runtime}", *([f"--server={spec.server}"] if spec.server else [])]
    if kind == "monitor":
        check = shlex.join([*COMMAND, "run", "--cluster-compat", "--monitor"])
        application = ["sh", "-c", f'exec {check} "$VALKEY_URL" -- "$@"', "sh", *application]
    env = {name: value for name, value in clean_environment().items() if name != "PYTHONDONTWRITEBYTECODE"}
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory, tempfile.TemporaryFile("w+") as output:
        argv += [f"--state-root={directory}", "--", *application]
        with psutil.Popen(argv, env=env, cwd=directory, stdout=output, stderr=subprocess.STDOUT) as process:
            usage = _observe(process)
        output.seek(0)
        text = output.read()
    if process.returncode not in (0, _HAS_ERRORS) or "Incomplete" in text:
        raise BenchmarkError(f"`run` exited with {process.returncode}: {text}", "run it again")
    return usage


def _observe(outer: psutil.Popen) -> Usage:
    """Wait for the end, and measure the `run` whose child is the application, from when that starts."""
    deadline = time.monotonic() + TIMEOUT
    run: psutil.Process | None = None
    samples: list[Usage] = []
    while outer.poll() is None and time.monotonic() < deadline:
        with suppress(psutil.NoSuchProcess):
            if run is None:
                children = outer.children(recursive=True)
                run = next((each.parent() for each in children if each.cmdline()[1:3] == _APPLICATION), None)
            elif run.status() != psutil.STATUS_ZOMBIE:
                times = run.cpu_times()
                samples.append(Usage(time.monotonic(), times.user + times.system, run.memory_info().rss / 1e6))
        time.sleep(_SAMPLE_SECONDS)
    if outer.poll() is None:
        outer.terminate()
    if not samples:
        return Usage(_SAMPLE_SECONDS, 0.0, 0.0)
    first, last = samples[0], samples[-1]
    peak = max(sample.megabytes for sample in samples)
    return Usage(time.monotonic() - first.seconds, last.cpu - first.cpu, peak - first.megabytes)
