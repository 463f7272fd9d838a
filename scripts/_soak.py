"""Forms many clusters while injecting faults, and verifies each result without the package's own code.

Called by scripts/soak. tests/support/soak/runner.py implements a single run, and is shared with the tests.
"""
# ruff: noqa: INP001 - a standalone script

from __future__ import annotations

import os
import secrets
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterable
from pathlib import Path
from statistics import median
from typing import Any

import click

from tests.support.prerequisites import VERSIONS, server_path
from tests.support.soak.runner import SoakFailure, SoakResult, soak
from tests.support.soak.scenarios import Scenario, generate_scenario


class Summary:
    """Counts verdicts and durations, and prints them at the end."""

    def __init__(self) -> None:
        self.verdicts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.faults: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.seconds: defaultdict[str, list[float]] = defaultdict(list)

    def add(self, scenario: Scenario, outcome: SoakResult) -> None:
        """Count a run."""
        verdicts = ", ".join(outcome.verdicts)
        self.verdicts[scenario.start][verdicts] += 1
        kinds: set[str] = {fault.kind for fault in outcome.done}
        for kind in kinds or {"nothing"}:
            self.faults[kind][verdicts] += 1
        category = "undisturbed" if not outcome.done and outcome.verdicts == ("ready",) else "with faults"
        self.seconds[f"{scenario.start}, {category}"].append(outcome.seconds)

    def print(self) -> None:
        """Print the tables."""
        click.echo("\nThe last command took, in seconds (runs: min / median / max):")
        for kind, times in sorted(self.seconds.items()):
            click.echo(f"  {kind:28} {len(times):4}: {min(times):.1f} / {median(times):.1f} / {max(times):.1f}")
        for title, counts in (("start", self.verdicts), ("what was done", self.faults)):
            click.echo(f"Verdicts by {title}:")
            for kind, verdicts in sorted(counts.items()):
                text = "; ".join(f"{count} x {verdict}" for verdict, count in verdicts.most_common())
                click.echo(f"  {kind:16} {text}")


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--seed", type=int, default=None, help="What the runs are drawn from.  [default: a random one]")
@click.option("--runs", default=300, show_default=True, type=click.IntRange(1), help="How many.")
@click.option("--minutes", default=60.0, show_default=True, help="Begin no run after this long.")
@click.option("--first", default=0, show_default=True, metavar="N", help="The number of the first run.")
@click.option("--max-nodes", default=30, show_default=True, type=click.IntRange(1), help="Nodes of the largest.")
@click.option("--keep-going", is_flag=True, help="Go on after a wrong verdict.")
@click.option("--list", "list_only", is_flag=True, help="Print the runs, and do nothing.")
def main(*, seed: int | None, runs: int, first: int, max_nodes: int, list_only: bool, **limits: Any) -> None:
    """Form clusters of local processes, one at a time, and verify each independently.

    The seed and the run number determine the size, version, settings, initial server state and injected faults. Each
    run must either report a cluster that really is ready, or fail with an error that names a faulted node; rerunning
    the command must then repair it. The first run that violates this stops the soak test with exit code 1, and its logs
    and cluster views are kept.
    """
    seed = secrets.randbelow(1_000_000) if seed is None else seed
    versions = [version for version in VERSIONS if server_path(version)]
    click.echo(f"seed {seed}, at most {max_nodes} nodes, servers: {', '.join(versions)}")
    scenarios = (generate_scenario(seed, number, versions, most=max_nodes) for number in range(first, first + runs))
    if list_only:
        for scenario in scenarios:
            click.echo(f"{scenario.number:4}  {scenario}")
        return
    # SIGTERM raises SystemExit, so that the servers are stopped as well.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    sys.exit(1 if run_scenarios(scenarios, max_nodes, **limits) else 0)


def run_scenarios(scenarios: Iterable[Scenario], max_nodes: int, *, minutes: float, keep_going: bool) -> int:
    """Run the scenarios that can begin in time, and return how many verdicts were wrong."""
    summary, started, count, failures = Summary(), time.monotonic(), 0, 0
    for scenario in scenarios:
        if time.monotonic() - started > 60 * minutes:
            click.echo("The time is up")
            break
        count += 1
        failures += not run_scenario(scenario, summary, max_nodes)
        if failures and not keep_going:
            break
    summary.print()
    click.echo(f"{count} runs, {failures or 'no'} wrong verdicts, {time.monotonic() - started:.0f} s")
    return failures


def run_scenario(scenario: Scenario, summary: Summary, max_nodes: int) -> bool:
    """Run one scenario, and return whether its verdict was correct. If not, the run's directory is kept."""
    click.echo(f"{scenario.number:4}  {scenario}", nl=False)
    directory = Path(tempfile.mkdtemp(prefix=f"valkey-bootstrap-soak-{scenario.seed}-{scenario.number}-"))
    try:
        outcome = soak(scenario, directory)
    except (SoakFailure, AssertionError) as error:
        text = str(error) if isinstance(error, SoakFailure) else traceback.format_exc()
        click.echo(f"\n\nWRONG: {text}\n\nload: {os.getloadavg()}; logs and views are in {directory}")
        click.echo(
            f"again: scripts/soak --seed {scenario.seed} --first {scenario.number} --runs 1 --max-nodes {max_nodes}"
        )
        return False
    except BaseException:
        shutil.rmtree(directory, ignore_errors=True)
        raise
    shutil.rmtree(directory)
    summary.add(scenario, outcome)
    planned = sum(map(len, scenario.faults))
    # Some faults are scheduled after the command exits, or for a phase that never starts.
    injected = f", {len(outcome.done)} of {planned} done" if planned else ""
    click.echo(f"  ->  {', '.join(outcome.verdicts)}, {outcome.seconds:.1f} s{injected}")
    return True


if __name__ == "__main__":
    main()
