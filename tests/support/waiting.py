"""Waits for conditions, each with a deadline."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import psutil

from tests.support.commands import prefork


def until(probe: Callable[[], Any], seconds: float = 60, *, accept: Callable[[Any], bool] = bool) -> Any:
    """Call a function until its result is true, or is accepted. Return the result. Fail after the given time."""
    deadline = time.monotonic() + seconds
    while True:
        started = time.monotonic()
        result = probe()
        if accept(result):
            return result
        assert started < deadline, f"not within {seconds} s; the last result:\n{result}"
        # Many probes run a command. A longer pause leaves CPU time for the awaited work and for other tests.
        time.sleep(min(max(0.05, 3 * (time.monotonic() - started)), 0.5))


def read_stderr_until(process: prefork.Process, word: str) -> None:
    """Read a command's stderr up to the line that contains a word."""
    assert process.stderr is not None
    while word not in (line := process.stderr.readline()):
        assert line, f"no {word!r} on stderr"


def wait_for_exit(processes: Iterable[psutil.Process]) -> None:
    """Wait until processes have exited. Zombies count as exited."""
    for process in processes:
        until(partial(_has_exited, process))


def _has_exited(process: psutil.Process) -> bool:
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
