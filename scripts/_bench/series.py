"""Repeats the `formation` benchmark for each case and cluster size, alternating between the tools."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass

import valkey_bootstrap
from scripts._bench import machine
from scripts._bench.formation import Case, Run, RunConfig, Tool, measure
from scripts._bench.results import Results, format_run
from scripts._bench.turns import record


@dataclass(frozen=True, slots=True)
class Series:
    """The measurements to make.

    Args:
        cases: the states of the servers when a tool starts.
        nodes: the numbers of nodes.
        tools: the tools to compare.
        runs: how often each tool forms a cluster of each size.
        setting: the settings of all runs.
    """

    cases: Sequence[Case]
    nodes: Sequence[int]
    tools: Sequence[Tool]
    runs: int
    setting: RunConfig


def run_series(series: Series, log: Callable[[str], None], save: Callable[[Results], None]) -> Results:
    """Run all benchmarks of a series.

    Args:
        series: the benchmarks to run.
        log: called with a message for each run.
        save: called with all results after each run, so that they are not lost if a later run fails.

    Raises:
        BenchmarkError: the machine cannot run the benchmark, or servers did not start.
    """
    machine.raise_file_limit(max(series.nodes))
    about = describe(series)
    runs: list[Run] = []
    for case in series.cases:
        for nodes in series.nodes:
            for iteration in range(series.runs):
                for tool in _tool_order(series.tools, iteration):
                    machine.wait_for_conntrack(nodes, log)
                    run = measure(case, nodes, tool, series.setting)
                    runs.append(run)
                    log(f"{case:5} {nodes:3} nodes  {iteration + 1}/{series.runs}  {tool:10}  {format_run(run)}")
                    save(Results(about, runs))
                    _record_run(run)
    return Results(about, runs)


def _record_run(run: Run) -> None:
    if run.tool == "ours" and run.ready is not None and run.exit is not None:
        record(
            f"form, {run.case}, {run.nodes} nodes",
            seconds_to_ready=run.ready,
            seconds_to_exit=run.exit,
            CPU_seconds=run.cpu_seconds,
            MiB=run.peak_kib / 1024,
        )


def describe(series: Series) -> dict[str, object]:
    """Return a description of the machine, the versions and the settings, without any path."""
    config = series.setting
    cli = {"valkey_cli": machine.version_of(config.cli, "--version")} if config.cli else {}
    return {
        **machine.describe(),
        "valkey_bootstrap": valkey_bootstrap.__version__,
        "server": machine.version_of(config.server, "--version"),
        **cli,
        "runs": series.runs,
        **{name: value for name, value in asdict(config).items() if name not in ("server", "cli")},
    }


def _tool_order(tools: Sequence[Tool], iteration: int) -> Sequence[Tool]:
    """Reverse the order of the tools in every other round, so that neither always runs second."""
    return tools if iteration % 2 == 0 else tools[::-1]
