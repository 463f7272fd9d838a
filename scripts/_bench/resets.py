"""Measures resets of a healthy cluster and after a primary was killed, and compares them with a failover."""

from __future__ import annotations

import secrets
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from scripts._bench.cold import Kind
from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import TIMEOUT
from scripts._bench.link import MeteredConnection
from scripts._bench.results import spread
from scripts._bench.turns import record
from valkey_bootstrap import ClusterSpec, blocking

POLL_SECONDS = 0.02


@dataclass(frozen=True, slots=True)
class ResetTimings:
    """The timings of one round, in seconds. Those after a kill start at the call that kills the primary.

    Args:
        idle: a reset of a healthy cluster.
        own: until the servers had failed over automatically, and reported ok.
        after: until a reset after this failover was complete.
        at_once: until a reset immediately after another kill was complete.
    """

    idle: float
    own: float
    after: float
    at_once: float


def measure_reset(cluster: blocking.Cluster) -> ResetTimings:
    """Measure one round on a cluster, which is restored afterwards."""
    _reset(cluster)
    started = time.monotonic()
    cluster.reset()
    idle = time.monotonic() - started

    started = time.monotonic()
    _kill_first(cluster)
    _wait_for_failover(cluster)
    failover = time.monotonic() - started
    cluster.reset(timeout=TIMEOUT)
    after = time.monotonic() - started
    _verify_restored(cluster)

    started = time.monotonic()
    _kill_first(cluster)
    cluster.reset(timeout=TIMEOUT)
    immediate = time.monotonic() - started
    _verify_restored(cluster)
    return ResetTimings(idle, failover, after, immediate)


def _reset(cluster: blocking.Cluster) -> None:
    cluster.reset(timeout=TIMEOUT)
    # After a reset, the servers still exchange the changes by gossip.
    time.sleep(1)


def _kill_first(cluster: blocking.Cluster) -> None:
    runtime = cluster._deployment.runtime  # noqa: SLF001 - the public API cannot kill a server
    assert runtime is not None
    blocking.run(lambda: runtime.control(cluster.name, cluster.nodes[0].name, "kill"))


def _wait_for_failover(cluster: blocking.Cluster) -> None:
    """Wait until a replica has replaced the first node, and all other nodes report ok."""
    assert cluster.plan is not None
    replicas = {node.name for node in cluster.plan.replicas if node.primary == cluster.nodes[0].name}
    links = {node.name: MeteredConnection(node.addresses.control, within=5) for node in cluster.nodes[1:]}
    deadline = time.monotonic() + TIMEOUT
    try:
        while True:
            replies = {name: link.query("CLUSTER INFO", "INFO replication") for name, link in links.items()}
            promoted = any(b"role:master" in replies[name]["INFO replication"] for name in replicas)
            if promoted and all(b"cluster_state:ok" in reply["CLUSTER INFO"] for reply in replies.values()):
                return
            if time.monotonic() > deadline:
                raise BenchmarkError("the servers did not fail over", "see their logs")
            time.sleep(POLL_SECONDS)
    finally:
        for link in links.values():
            link.close()


def _verify_restored(cluster: blocking.Cluster) -> None:
    status = cluster.status()
    assert cluster.plan is not None
    if not status.healthy or status.agreement.layout != cluster.plan.layout:
        raise BenchmarkError(f"not as it was made: {status.agreement.doubts}", "run it again")


def run_resets(specs: Sequence[tuple[Kind, ClusterSpec]], runs: int, log: Callable[[str], None]) -> list[str]:
    """Return the table rows, in seconds. Each runtime uses one cluster for all rounds."""
    titles = ("idle", "own failover", "then reset", "reset at once", "at once/own")
    lines = [f"{'runtime':8} {' '.join(f'{title:20}' for title in titles)}".rstrip()]
    for kind, spec in specs:
        with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
            run_spec = replace(spec, name=f"bench-{secrets.token_hex(3)}x", state_root=f"{directory}/state")
            with blocking.cluster(run_spec) as cluster:
                timings = []
                for number in range(runs):
                    timings.append(run := measure_reset(cluster))
                    log(
                        f"{kind:8} {number + 1}/{runs}  idle {run.idle:.3f} s, own failover {run.own:.2f} s, then"
                        f" reset {run.after:.2f} s, reset at once {run.at_once:.2f} s"
                    )
                    record(
                        f"reset, {kind}",
                        idle_ms=1000 * run.idle,
                        seconds_after_failover=run.after,
                        seconds_at_once=run.at_once,
                    )
        columns = ([getattr(run, name) for run in timings] for name in ("idle", "own", "after", "at_once"))
        cells = " ".join(f"{spread(column)!s:20}" for column in columns)
        lines.append(f"{kind:8} {cells} {spread(run.at_once / run.own for run in timings)}")
    return lines
