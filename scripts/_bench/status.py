"""Measures how long `status` takes, as a multiple of the time that Python needs to import redis-py."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable
from statistics import median

from scripts._bench.programs import COMMAND, Took, run_program
from valkey_bootstrap import blocking

NAME = "bench-status"
BASE = "python -c 'import redis'"
CASES = {
    BASE: (sys.executable, "-c", "import redis"),
    "status": (*COMMAND, "status"),
    "status NAME": (*COMMAND, "status", NAME),
}


def run_status(rounds: int, server: str, tell: Callable[[str], None]) -> list[str]:
    """Run all cases in interleaved rounds against six local nodes, and return the table rows."""
    took: dict[str, list[Took]] = {case: [] for case in CASES}
    with (
        tempfile.TemporaryDirectory(prefix="valkey-bench-") as folder,
        blocking.cluster(name=NAME, runtime="process", server=server, state_root=folder),
    ):
        cases = dict(CASES)
        if len(blocking.clusters(state_root=folder)) > 1:
            tell("status without a name: not measured: the container engine has clusters, too")
            del cases["status"], took["status"]
        # The first round does not count, since it reads all files from the disk and compiles them.
        for turn in range(rounds + 1):
            for case, argv in cases.items():
                result = run_program(argv, folder)
                if turn:
                    took[case].append(result)
    medians = {case: Took(*map(median, zip(*results, strict=True))) for case, results in took.items()}
    base = medians[BASE]
    return [
        f"{'medians':26} {'ms':>6} {'ratio':>6} {'CPU ms':>7} {'ratio':>6}",
        *(
            f"{case:26} {1000 * seconds:6.0f} {seconds / base.seconds:6.2f} {1000 * cpu:7.0f} {cpu / base.cpu:6.2f}"
            for case, (seconds, cpu) in medians.items()
        ),
    ]
