"""Measures how long `status` takes, as a multiple of the time that Python needs to import redis-py."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable
from statistics import median

from scripts._bench.programs import COMMAND, Timing, run_timed
from valkey_bootstrap import blocking

NAME = "bench-status"
BASE = "python -c 'import redis'"
CASES = {
    BASE: (sys.executable, "-c", "import redis"),
    "status": (*COMMAND, "status"),
    "status NAME": (*COMMAND, "status", NAME),
}


def run_status(rounds: int, server: str, log: Callable[[str], None]) -> list[str]:
    """Run all cases in interleaved rounds against six local nodes, and return the table rows."""
    timings: dict[str, list[Timing]] = {case: [] for case in CASES}
    with (
        tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory,
        blocking.cluster(name=NAME, runtime="process", server=server, state_root=directory),
    ):
        cases = dict(CASES)
        if len(blocking.clusters(state_root=directory)) > 1:
            log("status without a name: not measured: the container engine has clusters, too")
            del cases["status"], timings["status"]
        # The first round does not count, since it reads all files from the disk and compiles them.
        for iteration in range(rounds + 1):
            for case, argv in cases.items():
                result = run_timed(argv, directory)
                if iteration:
                    timings[case].append(result)
    medians = {case: Timing(*map(median, zip(*results, strict=True))) for case, results in timings.items()}
    base = medians[BASE]
    return [
        f"{'medians':26} {'ms':>6} {'ratio':>6} {'CPU ms':>7} {'ratio':>6}",
        *(
            f"{case:26} {1000 * seconds:6.0f} {seconds / base.seconds:6.2f} {1000 * cpu:7.0f} {cpu / base.cpu:6.2f}"
            for case, (seconds, cpu) in medians.items()
        ),
    ]
