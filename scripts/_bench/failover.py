"""Measures failover tests with `promote=True`, compared with the servers' own failure detection."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator, Sequence
from statistics import median
from typing import NamedTuple

from valkey_bootstrap import blocking
from valkey_bootstrap.planning.modes import Mode


class BlockTimes(NamedTuple):
    """The seconds until a `killed` block was entered, and until it was left."""

    kill: float
    whole: float


def run_failover(runs: int, server: str) -> Iterator[str]:
    """Alternate between both ways on one deployment of local processes per mode, and yield the table rows."""
    yield f"{'medians, seconds':26} {'default':>8} {'promote':>8} {'ratio':>6}"
    modes: tuple[Mode, ...] = ("cluster", "sentinel")
    for mode in modes:
        detected = []
        promoted = []
        with (
            tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory,
            blocking.cluster(mode=mode, runtime="process", server=server, state_root=directory) as cluster,
        ):
            for _ in range(runs):
                detected.append(_time_block(cluster, promote=False))
                promoted.append(_time_block(cluster, promote=True))
        yield _row(f"{mode}: kill", [run.kill for run in detected], [run.kill for run in promoted])
        yield _row(f"{mode}: kill and heal", [run.whole for run in detected], [run.whole for run in promoted])


def _time_block(cluster: blocking.Cluster, *, promote: bool) -> BlockTimes:
    started = time.monotonic()
    with cluster.killed(key="order:1", promote=promote):
        entered = time.monotonic()
    return BlockTimes(entered - started, time.monotonic() - started)


def _row(case: str, detected: Sequence[float], promoted: Sequence[float]) -> str:
    return f"{case:26} {median(detected):8.2f} {median(promoted):8.2f} {median(detected) / median(promoted):6.1f}"
