"""Runs a command end to end, as users do, and times it."""

from __future__ import annotations

import resource
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from scripts._bench.failures import Failure
from scripts._bench.formation import environment

COMMAND = (str(Path(sys.executable).with_name("valkey-bootstrap")),)
LIMIT = 600.0
"""The timeout of a command, in seconds."""


class Took(NamedTuple):
    seconds: float
    cpu: float


def run_program(argv: Sequence[str], state_root: str) -> Took:
    """Run a command to completion. Bytecode caching is enabled, to match an installed package."""
    variables = {**environment(), "VALKEY_BOOTSTRAP_STATE_ROOT": state_root}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    began, used = time.monotonic(), _cpu_of_children()
    done = subprocess.run(argv, env=variables, capture_output=True, text=True, timeout=LIMIT, check=False)
    took = Took(time.monotonic() - began, _cpu_of_children() - used)
    if done.returncode:
        said = (done.stderr or done.stdout).strip()[-200:]
        raise Failure(f"{Path(argv[0]).name} ended with {done.returncode}: {said}", "run it again")
    return took


def _cpu_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
