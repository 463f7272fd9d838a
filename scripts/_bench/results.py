"""Prints results as a table, and stores them in a JSON file for later plotting."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any

from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import CASES, Case, Run, Tool
from scripts._bench.witness import CLOCKS

FORMAT_VERSION = 1

FLOORS: Mapping[Case, float] = {"up": 0.5, "start": 2.0}
"""The lower bound for any tool, in seconds, caused by delays in the servers (cluster_legacy.c).

A primary without a majority reports ok only CLUSTER_MIN_REJOIN_DELAY after it gains one. A primary that was just
started reports ok only after CLUSTER_WRITABLE_DELAY.
"""


@dataclass(frozen=True, slots=True)
class Results:
    """The results of a series.

    Args:
        about: the machine, the versions, the date and the settings.
        runs: the runs, in the order in which they were made.
    """

    about: Mapping[str, Any]
    runs: Sequence[Run]

    @property
    def cases(self) -> list[Case]:
        """The cases that were measured."""
        return [case for case in CASES if any(run.case == case for run in self.runs)]

    def nodes(self, case: Case) -> list[int]:
        """Return the numbers of nodes that were measured."""
        return sorted({run.nodes for run in self.runs if run.case == case})

    def of(self, case: Case, nodes: int, tool: Tool) -> list[Run]:
        """Return the runs of one tool with this case and number of nodes."""
        return [run for run in self.runs if (run.case, run.nodes, run.tool) == (case, nodes, tool)]

    def write(self, path: Path) -> None:
        """Write the JSON file."""
        document = {"format_version": FORMAT_VERSION, "about": self.about, "runs": [asdict(run) for run in self.runs]}
        path.write_text(json.dumps(document, indent=1) + "\n")


def read_results(path: Path) -> Results:
    """Return the results from a file that `Results.write` wrote.

    Raises:
        BenchmarkError: the file cannot be read, or has another format.
    """
    try:
        document = json.loads(path.read_text())
        assert document["format_version"] == FORMAT_VERSION, f"not format {FORMAT_VERSION}"
        return Results(document["about"], [Run(**run) for run in document["runs"]])
    except (OSError, AssertionError, ValueError, KeyError, TypeError) as error:
        raise BenchmarkError(f"`{path}` cannot be read: {error}", "give a file that --json wrote") from error


@dataclass(frozen=True, slots=True)
class Spread:
    """The median, minimum and maximum."""

    median: float
    least: float
    most: float

    def __str__(self) -> str:
        return f"{_seconds(self.median)} ({_seconds(self.least)}-{_seconds(self.most)})"


def spread(values: Iterable[float | None]) -> Spread | None:
    """Return the spread of the values that are not None; None if there are none."""
    known = [value for value in values if value is not None]
    return Spread(median(known), min(known), max(known)) if known else None


def format_table(results: Results, case: Case) -> list[str]:
    """Return the lines of a case's table: seconds, and the resources that valkey-bootstrap used."""
    tool = f"{'writes':>6}  {'ready':16}{'exit':>6}"
    used = f"{'CPU s':>5} {'MiB':>4} {'KiB':>6}"
    return [
        f"{'':5}  {'valkey-bootstrap':30}  {'valkey-cli':30}  {'':6}  valkey-bootstrap",
        f"nodes  {tool}  {tool}  {'ratio':>6}  {used}  fail flags",
        *(_row(results, case, nodes) for nodes in results.nodes(case)),
    ]


def format_failures(results: Results) -> list[str]:
    """Return a line for each run whose tool failed, or whose cluster did not become ready."""
    return [f"{run.tool}, {run.nodes} nodes: {_format_failure(run)}" for run in results.runs if not run.good]


def case_title(case: Case, about: Mapping[str, Any]) -> str:
    """Return a title that says in which state the servers were when the tool started."""
    return f"Servers up for {about['up_seconds']:g} s" if case == "up" else "Servers just started"


def format_run(run: Run) -> str:
    """Return a line that describes a run."""
    if not run.good:
        return _format_failure(run)
    slowest = max(CLOCKS, key=lambda clock: run.clocks[clock] or 0)
    flags = ", fail flags" if run.fail_flags else ""
    return f"ready {_seconds(run.ready)} s ({slowest}), exit {_seconds(run.exit)} s{flags}"


def _row(results: Results, case: Case, nodes: int) -> str:
    ours, other = results.of(case, nodes, "ours"), results.of(case, nodes, "valkey-cli")
    ready = [spread(run.ready for run in runs if run.good) for runs in (ours, other)]
    ratio = f"{ready[1].median / ready[0].median:.1f}" if ready[0] and ready[1] else "-"
    used = [spread(values) for values in _resource_usage(ours)]
    return (
        f"{nodes:5}  {_format_times(ours)}  {_format_times(other)}  {ratio:>6}"
        f"  {_figure(used[0], 2):>5} {_figure(used[1], 0):>4}"
        f" {_figure(used[2], 0):>6}  {_format_fail_flags(ours)} / {_format_fail_flags(other)}"
    )


def _resource_usage(runs: Sequence[Run]) -> list[list[float]]:
    return [
        [run.cpu_seconds for run in runs],
        [run.peak_kib / 1024 for run in runs],
        [run.client_bytes / 1024 for run in runs],
    ]


def _format_times(runs: Sequence[Run]) -> str:
    """Return the seconds until writes work, until ready and until exit or, if some runs failed, how many."""
    good = [run for run in runs if run.good]
    if not runs:
        return f"{'not measured':30}"
    if len(good) < len(runs):
        return f"{f'{len(runs) - len(good)} of {len(runs)} failed':30}"
    writes = spread(run.clocks["state"] for run in good)
    ready = spread(run.ready for run in good)
    ended = spread(run.exit for run in good)
    return f"{_median(writes):>6}  {ready!s:16}{_median(ended):>6}"


def _median(seconds: Spread | None) -> str:
    return _seconds(seconds.median) if seconds else "-"


def _format_fail_flags(runs: Sequence[Run]) -> str:
    """Return in how many runs a node was reported as failing."""
    return f"{sum(run.fail_flags for run in runs)} of {len(runs)}" if runs else "-"


def _format_failure(run: Run) -> str:
    left = ", ".join(f"{clock} not right on {count}" for clock, count in run.left.items()) or "all views right"
    ended = "did not end" if run.exit_code is None else f"exit code {run.exit_code} after {_seconds(run.exit)} s"
    return f"failed: {ended}; {left}; {run.complaint or 'no error was told'}"


def _figure(value: Spread | None, digits: int) -> str:
    return f"{value.median:.{digits}f}" if value else "-"


def _seconds(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:.2f}" if round(value, 2) < 10 else f"{value:.1f}"
