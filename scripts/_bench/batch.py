"""Measures a reset between two tests in another language: with the `reset` command, and through `batch`.

Run as a module under `run`, this file is such a test suite.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import click
import psutil

from scripts._bench.failures import BenchmarkError
from scripts._bench.page import PROJECT
from scripts._bench.results import spread
from scripts._bench.turns import record
from valkey_bootstrap import ClusterSpec, blocking
from valkey_bootstrap.text import plural

_CLI = (sys.executable, "-m", "valkey_bootstrap")

_SEED_LINES = (1, 10_000)

_BLOCKS_PER_RUN = 10
"""The three ways alternate in blocks, so that a change in the machine's speed affects all of them."""
_HANDLE_RESETS_PER_BLOCK = 10
_BATCH_RESETS_PER_BLOCK = 40


class Run(NamedTuple):
    """The median milliseconds per reset, and what the `batch` process holds at the end of the run."""

    handle: float
    command: float
    batch: float
    megabytes: int
    descriptors: int


def run_batch(specs: Sequence[ClusterSpec], runs: int, log: Callable[[str], None]) -> list[str]:
    """Return the table rows. All runs of a row use one `batch` process."""
    lines = ["runtime  lines  reset by  ms      /command             /handle              MB      descriptors"]
    for spec, seed_lines in product(specs, _SEED_LINES):
        log(f"{spec.runtime:8} reset and batch, {plural(seed_lines, 'seed command')}")
        results = _measure_under_run(spec, seed_lines, runs)
        for result in results:
            title = f"reset, {spec.runtime}, {plural(seed_lines, 'seed command')}"
            record(title, handle_ms=result.handle, command_ms=result.command, batch_ms=result.batch)
        first, last = results[0], results[-1]
        for way in ("handle", "command", "batch"):
            milliseconds = median(getattr(result, way) for result in results)
            to_command = spread(getattr(result, way) / result.command for result in results)
            to_handle = spread(getattr(result, way) / result.handle for result in results)
            row = f"{spec.runtime:8} {seed_lines:5}  {way:8} {milliseconds:6.1f}   {to_command!s:20} {to_handle}"
            lines.append(row)
        held = f"{first.megabytes}, {last.megabytes}"
        lines[-1] = f"{lines[-1]:75} {held:7} {first.descriptors}, {last.descriptors}"
    return lines


def _measure_under_run(spec: ClusterSpec, seed_lines: int, runs: int) -> list[Run]:
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        seed = Path(directory, "seed.txt")
        seed.write_text("".join(f"SET stock:{number} 10\n" for number in range(seed_lines)))
        fields = {"nodes": 6, "replicas": 1, "from_": str(seed), "state_root": f"{directory}/state"}
        fields |= {name: getattr(spec, name) for name in ("runtime", "server", "image") if getattr(spec, name)}
        flags = [f"--{name.strip('_').replace('_', '-')}={value}" for name, value in fields.items()]
        argv = [*_CLI, "run", "-q", *flags, "--", sys.executable, "-m", __name__, str(runs), json.dumps(fields)]
        done = subprocess.run(argv, cwd=PROJECT, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchmarkError(f"the suite under `run` has failed:\n{done.stderr}", "see its error above")
    return [Run(*json.loads(line)) for line in done.stdout.splitlines()]


def _time(reset: Callable[[], object], count: int) -> list[float]:
    milliseconds = []
    for _ in range(count):
        started = time.perf_counter()
        reset()
        milliseconds.append(1000 * (time.perf_counter() - started))
    return milliseconds


def _measure_run(handle: blocking.Cluster, batch: subprocess.Popen[str]) -> Run:
    def reset_by_command() -> None:
        subprocess.run([*_CLI, "reset"], capture_output=True, check=True)

    def reset_by_batch() -> None:
        assert batch.stdout is not None
        print('["reset"]', file=batch.stdin, flush=True)
        reply = json.loads(batch.stdout.readline())
        assert reply["exit_code"] == 0, reply

    by_handle: list[float] = []
    by_command: list[float] = []
    by_batch: list[float] = []
    for _ in range(_BLOCKS_PER_RUN):
        by_handle += _time(handle.reset, _HANDLE_RESETS_PER_BLOCK)
        by_command += _time(reset_by_command, 1)
        by_batch += _time(reset_by_batch, _BATCH_RESETS_PER_BLOCK)
    process = psutil.Process(batch.pid)
    megabytes = process.memory_info().rss // 10**6
    return Run(median(by_handle), median(by_command), median(by_batch), megabytes, process.num_fds())


def _run_suite(runs: int, fields: dict[str, Any]) -> None:
    """The handle has an equal cluster of its own: one from `attach` would load no seed data."""
    with (
        blocking.cluster(**fields) as handle,
        subprocess.Popen([*_CLI, "batch"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as batch,
    ):
        for _ in range(runs):
            click.echo(json.dumps(_measure_run(handle, batch)))


if __name__ == "__main__":
    _run_suite(int(sys.argv[1]), json.loads(sys.argv[2]))
