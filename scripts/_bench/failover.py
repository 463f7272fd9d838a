"""Measures the README's failover test with its client, and the same test without `promote=True`."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product
from statistics import median
from typing import NamedTuple

from scripts._bench.failures import BenchmarkError
from scripts._bench.turns import record
from valkey_bootstrap import ClusterSpec, blocking
from valkey_bootstrap.planning.modes import Mode

MODES: tuple[Mode, ...] = ("cluster", "sentinel")


class Timings(NamedTuple):
    """The seconds of one test. `whole` also includes the fixtures' reset and client, and the first write."""

    kill: float
    read: float
    heal: float
    whole: float


def run_failover(specs: Sequence[ClusterSpec], runs: int) -> Iterator[str]:
    """Alternate between both tests on one deployment per runtime and mode, and yield the table rows."""
    yield "runtime  mode        kill    read    heal   whole  without promote  ratio"
    for spec, mode in product(specs, MODES):
        promoted = []
        elected = []
        with (
            tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory,
            blocking.cluster(replace(spec, state_root=directory), mode=mode) as cluster,
        ):
            for _ in range(runs):
                promoted.append(time_test(cluster, promote=True))
                elected.append(time_test(cluster, promote=False).whole)
                seconds = {f"{step}_seconds": value for step, value in promoted[-1]._asdict().items()}
                record(f"{spec.runtime}, {mode}", **seconds, seconds_without_promote=elected[-1])
        medians = Timings(*map(median, zip(*promoted, strict=True)))
        cells = "".join(f"{seconds:8.2f}" for seconds in medians)
        yield f"{spec.runtime:8} {mode:8}{cells} {median(elected):16.2f} {median(elected) / medians.whole:6.1f}"


def time_test(cluster: blocking.Cluster, *, promote: bool) -> Timings:
    started = time.monotonic()
    cluster.reset()
    with cluster.client() as client:
        client.set("order:1", "paid")
        written = time.monotonic()
        with cluster.killed(key="order:1", promote=promote):
            killed = time.monotonic()
            value = client.get("order:1")
            read = time.monotonic()
        healed = time.monotonic()
    if value != b"paid":
        raise BenchmarkError(f"the client read {value!r} after the failover", "run the README's test by itself")
    return Timings(kill=killed - written, read=read - killed, heal=healed - read, whole=time.monotonic() - started)
