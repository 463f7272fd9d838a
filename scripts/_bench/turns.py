"""Reports a benchmark's figures to `comparison`, and waits while the other commit is measured.

A *worker* is a process that runs a benchmark with the package of one commit. Outside a worker, `record` does nothing.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from functools import cache
from multiprocessing.connection import Connection

import valkey_bootstrap

DESCRIPTOR_VARIABLE = "BENCH_WORKER_DESCRIPTOR"
"""The environment variable with the file descriptor of a worker's connection."""

Figures = Mapping[str, float]
"""The figures of one measurement, by their row in the comparison."""


def record(title: str, **figures: float) -> None:
    """Report one measurement of this package, and wait for the next turn. Call it where no clock is running.

    Args:
        title: what was measured. It is the same in every round.
        figures: times or sizes, each with its unit in its name.
    """
    _end_turn({f"{title}: {name.replace('_', ' ')}": value for name, value in figures.items()})


def report_package() -> None:
    """Report which package this process has imported, and wait for the first turn."""
    _end_turn(valkey_bootstrap.__file__)


def is_worker() -> bool:
    return _connection() is not None


def _end_turn(message: Figures | str) -> None:
    connection = _connection()
    if connection is None:
        return
    try:
        connection.send(message)
        connection.recv()
    except (EOFError, ConnectionError):
        # The comparison was aborted. SystemExit lets the benchmark remove its servers.
        sys.exit(1)


@cache
def _connection() -> Connection | None:
    # Child processes inherit neither the variable nor the descriptor: they are not workers.
    descriptor = os.environ.pop(DESCRIPTOR_VARIABLE, None)
    if descriptor is None:
        return None
    os.set_inheritable(int(descriptor), False)
    return Connection(int(descriptor))
