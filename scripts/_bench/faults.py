"""Measures commands on a cluster with a killed or a frozen primary, and a rolling restart."""

from __future__ import annotations

import shutil
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from statistics import median

from scripts._bench.programs import COMMAND, cluster_name, run_timed, temporary_cluster
from scripts._bench.results import spread
from scripts._bench.turns import record
from valkey_bootstrap import ClusterSpec, blocking

_NAME = cluster_name("faults")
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
                        record(f"{command}, {spec.runtime}, {state}", seconds=timing.seconds)
                shutil.rmtree(backup)
    return seconds


def run_restarts(specs: Mapping[str, ClusterSpec], runs: int) -> Iterator[str]:
    """Yield the table rows."""
    yield "restart             seconds"
    for title, spec in specs.items():
        seconds = []
        for _ in range(runs):
            seconds.append(_time_restart(spec))
            record(f"restart, {title}", seconds=seconds[-1])
        yield f"{title:20}{spread(seconds)}"


def _time_restart(spec: ClusterSpec) -> float:
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory, temporary_cluster(spec, directory) as name:
        return run_timed([*COMMAND, "restart", name], directory).seconds


def _ratio(seconds: Sequence[float], baseline: Sequence[float]) -> str:
    return str(spread(one / other for one, other in zip(seconds, baseline, strict=True)))
