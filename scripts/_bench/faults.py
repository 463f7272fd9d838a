"""Measures commands on a cluster with a killed or a frozen primary, and a rolling restart."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from statistics import median

from scripts._bench.page import PROJECT
from scripts._bench.programs import COMMAND, run_timed
from scripts._bench.results import spread
from valkey_bootstrap import ClusterSpec, blocking

_NAME = "bench-faults"
_SEED_LINES = 100
_EXIT_CODE_WITH_FAULT = {"call": 5, "doctor": 7}
"""These commands report the node that is down."""


def run_faulted_commands(specs: Sequence[ClusterSpec], runs: int) -> Iterator[str]:
    """Yield the table rows. The states alternate on one cluster per runtime."""
    yield "runtime  command  healthy   killed   frozen  killed/healthy      frozen/healthy"
    for spec in specs:
        for command, by_state in _time_commands(spec, runs).items():
            cells = "".join(f"{median(seconds):9.2f}" for seconds in by_state.values())
            killed, frozen = (_ratio(by_state[state], by_state["healthy"]) for state in ("killed", "frozen"))
            yield f"{spec.runtime:8} {command:7}{cells}  {killed:19} {frozen}"


def _time_commands(spec: ClusterSpec, runs: int) -> Mapping[str, Mapping[str, list[float]]]:
    """Return the seconds of each run, by command and state."""
    seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with (
        tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory,
        blocking.cluster(spec, name=_NAME, state_root=directory) as cluster,
    ):
        seed = Path(directory, "seed.txt")
        seed.write_text("".join(f"SET key:{number} value\n" for number in range(_SEED_LINES)))
        backup = Path(directory, "backup.d")
        commands = {
            "status": (),
            "call": ("PING",),
            "wait": ("--serving",),
            "load": (str(seed),),
            "save": (str(backup),),
            "doctor": (),
        }
        states: dict[str, Callable[[], AbstractContextManager[object]]] = {
            "healthy": nullcontext,
            "killed": partial(cluster.killed, 0, promote=True),
            "frozen": partial(cluster.frozen, 0, promote=True),
        }
        for _ in range(runs):
            for state, enter_state in states.items():
                with enter_state():
                    for command, args in commands.items():
                        exit_code = 0 if state == "healthy" else _EXIT_CODE_WITH_FAULT.get(command, 0)
                        timing = run_timed([*COMMAND, command, "-c", _NAME, *args], directory, exit_code=exit_code)
                        seconds[command][state].append(timing.seconds)
                shutil.rmtree(backup)
    return seconds


def run_restarts(specs: Mapping[str, ClusterSpec], runs: int, commit: str | None) -> Iterator[str]:
    """Yield the table rows. With a `commit`, its code alternates with that of the working tree."""
    yield "restart             seconds" + (f"              {commit:.8}            ratio" if commit else "")
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        checkouts = [PROJECT]
        if commit:
            checkouts.append(_export(commit, Path(directory, "checkout.d")))
        for title, spec in specs.items():
            rounds = [[_time_restart(checkout, spec, directory) for checkout in checkouts] for _ in range(runs)]
            by_checkout = list(zip(*rounds, strict=True))
            cells = [str(spread(seconds)) for seconds in by_checkout]
            if commit:
                cells.append(_ratio(*by_checkout))
            yield "".join(f"{cell:20}" for cell in (title, *cells)).rstrip()


def _export(commit: str, directory: Path) -> Path:
    directory.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=PROJECT, stdout=subprocess.PIPE, check=True)  # noqa: S607
    subprocess.run(["tar", "-x"], cwd=directory, input=archive.stdout, check=True)  # noqa: S607 - tools of the PATH
    return directory


def _time_restart(checkout: Path, spec: ClusterSpec, state_root: str) -> float:
    command = ("env", f"PYTHONPATH={checkout}", sys.executable, "-P", "-m", "valkey_bootstrap")
    fields = {"runtime": spec.runtime, "server": spec.server, "image": spec.image, "base-port": spec.base_port}
    flags = [f"--{name}={value}" for name, value in fields.items() if value]
    run_timed([*command, "create", _NAME, *flags], state_root)
    try:
        return run_timed([*command, "restart", _NAME], state_root).seconds
    finally:
        run_timed([*command, "delete", _NAME], state_root)


def _ratio(seconds: Sequence[float], baseline: Sequence[float]) -> str:
    return str(spread(one / other for one, other in zip(seconds, baseline, strict=True)))
