"""Runs a benchmark with the package of the working tree and with that of a commit, in turns.

Each side has a worker process, which runs this checkout's benchmark code with its own package first on `PYTHONPATH`.
That covers API calls in the worker, and the commands and test suites that it starts. Only one worker runs at a time:
its turn ends when it calls `turns.record`.
"""

from __future__ import annotations

import compileall
import os
import shutil
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from scripts._bench.failures import BenchmarkError
from scripts._bench.results import spread
from scripts._bench.turns import DESCRIPTOR_VARIABLE, Figures

_SOURCE_DIRECTORY = "bootstrap"
_PACKAGE = "valkey_bootstrap"
_SHORT_HASH = 8

TakeTurn = Callable[[], Figures | None]
"""Lets one side make its next measurement. Returns None when its benchmark has finished."""


class Pair(NamedTuple):
    """One figure of both sides, from adjacent turns."""

    this: float
    other: float


def run_comparison(command: Sequence[str], project: Path, revision: str) -> list[str]:
    """Run a benchmark's command line on both sides, and return the table rows.

    Raises:
        BenchmarkError: the commit is unknown, or the benchmark failed or measured nothing.
    """
    commit = resolve_commit(project, revision)
    name = commit[:_SHORT_HASH]
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        # The working tree is copied too: both sides then import from the same file system, and later edits do no harm.
        this_package = Path(directory, "this", _PACKAGE)
        other_package = Path(directory, "that", _PACKAGE)
        shutil.copytree(project / _SOURCE_DIRECTORY, this_package, ignore=shutil.ignore_patterns("__pycache__"))
        _export_package(project, commit, other_package)
        with (
            _start_worker(command, this_package, "the working tree") as this,
            _start_worker(command, other_package, f"commit {name}") as other,
        ):
            pairs = measure_in_turns(this.take_turn, other.take_turn)
    return format_comparison(pairs, name)


def resolve_commit(project: Path, revision: str) -> str:
    """Return the full hash of a commit, branch or tag."""
    result = _run_git(project, "rev-parse", "--verify", "--quiet", "--end-of-options", f"{revision}^{{commit}}")
    if result.returncode:
        reason = result.stderr.decode().strip().partition("\n")[0]
        hint = (
            reason or "pass a commit, branch or tag of this repository; a shallow clone needs `git fetch --unshallow`"
        )
        raise BenchmarkError(f"unknown commit `{revision}`", hint)
    return result.stdout.decode().strip()


def _export_package(project: Path, commit: str, package: Path) -> None:
    archive = _run_git(project, "archive", f"{commit}:{_SOURCE_DIRECTORY}")
    if archive.returncode:
        raise BenchmarkError(
            f"commit {commit[:_SHORT_HASH]} has no directory `{_SOURCE_DIRECTORY}`", "pass a newer commit"
        )
    package.mkdir(parents=True)
    subprocess.run(["tar", "-x"], cwd=package, input=archive.stdout, check=True)  # noqa: S607 - from the PATH


def _run_git(project: Path, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    try:
        return subprocess.run(["git", *arguments], cwd=project, capture_output=True, check=False)  # noqa: S607 - as tar
    except FileNotFoundError:
        raise BenchmarkError("--against needs git", "install it") from None


class _Worker(NamedTuple):
    side: str
    process: subprocess.Popen[bytes]
    connection: Connection

    def take_turn(self) -> Figures | None:
        self.connection.send(None)
        figures: Figures | None = self.receive()
        return figures

    def receive(self) -> Any:
        """Return the next message, or None once the process has exited successfully."""
        try:
            return self.connection.recv()
        except EOFError:
            if self.process.wait() == 0:
                return None
        raise BenchmarkError(
            f"the benchmark failed with the package of {self.side}",
            "see its error above. An older package may lack a name or a flag that the benchmarks use",
        )


@contextmanager
def _start_worker(command: Sequence[str], package: Path, side: str) -> Iterator[_Worker]:
    """Yield a worker that has imported `package`, and waits for its first turn."""
    # Otherwise the first round would include the compilation.
    compileall.compile_dir(package, quiet=2)
    ours, theirs = Pipe()
    environment = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(filter(None, [str(package.parent), os.environ.get("PYTHONPATH")])),
        # Otherwise `python -m` and `python -c` would prefer the package in their working directory.
        "PYTHONSAFEPATH": "1",
        DESCRIPTOR_VARIABLE: str(theirs.fileno()),
    }
    with theirs:
        # In its own session, a worker gets no Ctrl-C. A second signal would interrupt its cleanup.
        process = subprocess.Popen(
            command, env=environment, stdout=subprocess.DEVNULL, pass_fds=[theirs.fileno()], start_new_session=True
        )
    try:
        worker = _Worker(side, process, ours)
        imported = worker.receive()
        if imported != str(package / "__init__.py"):
            raise BenchmarkError(
                f"Python imported {imported} instead of the package of {side}", "delete .venv, and run it again"
            )
        yield worker
    finally:
        process.terminate()
        process.wait()
        ours.close()


def measure_in_turns(this: TakeTurn, other: TakeTurn) -> Mapping[str, Sequence[Pair]]:
    """Alternate between both sides until they have finished, and return the pairs of each row."""
    pairs: dict[str, list[Pair]] = defaultdict(list)
    rounds = 0
    while True:
        # The order changes with every round, so that no figure is always measured second by the same side.
        if rounds % 2 == 0:
            these, others = this(), other()
        else:
            others, these = other(), this()
        if these is None and others is None:
            break
        if these is None or others is None or these.keys() != others.keys():
            raise BenchmarkError("the two sides did not make the same measurements", "see the lines above")
        for row, value in these.items():
            pairs[row].append(Pair(value, others[row]))
        rounds = max(len(pairs[row]) for row in these)
    if not pairs:
        raise BenchmarkError("nothing of this package was measured", "see the lines above, and the flags you passed")
    return pairs


def format_comparison(pairs: Mapping[str, Sequence[Pair]], commit: str) -> list[str]:
    """Return the table rows: the median of each side, and the spread of the pairs' ratios."""
    width = max(map(len, ["medians", *pairs]))
    lines = [f"{'medians':{width}} {'this':>9} {commit:>9}  this/{commit}"]
    for row, samples in pairs.items():
        this = median(pair.this for pair in samples)
        other = median(pair.other for pair in samples)
        ratio = spread(pair.this / pair.other for pair in samples if pair.other)
        lines.append(f"{row:{width}} {this:9.3f} {other:9.3f}  {ratio or '-'}")
    return lines
