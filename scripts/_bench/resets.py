"""Measures resets of a healthy cluster and after a primary was killed, and compares them with a failover."""

from __future__ import annotations

import secrets
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from scripts._bench.cold import Kind
from scripts._bench.failures import Failure
from scripts._bench.formation import LIMIT
from scripts._bench.link import Link
from scripts._bench.results import spread
from valkey_bootstrap import ClusterSpec, blocking

LOOK_SECONDS = 0.02


@dataclass(frozen=True, slots=True)
class Turn:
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


def measure_reset(cluster: blocking.Cluster) -> Turn:
    """Measure one round on a cluster, which is restored afterwards."""
    _reset(cluster)
    began = time.monotonic()
    cluster.reset()
    idle = time.monotonic() - began

    began = time.monotonic()
    _kill_first(cluster)
    _await_successor(cluster)
    own = time.monotonic() - began
    cluster.reset(timeout=LIMIT)
    after = time.monotonic() - began
    _insist(cluster)

    began = time.monotonic()
    _kill_first(cluster)
    cluster.reset(timeout=LIMIT)
    at_once = time.monotonic() - began
    _insist(cluster)
    return Turn(idle, own, after, at_once)


def _reset(cluster: blocking.Cluster) -> None:
    cluster.reset(timeout=LIMIT)
    # After a reset, the servers still exchange the changes by gossip.
    time.sleep(1)


def _kill_first(cluster: blocking.Cluster) -> None:
    runtime = cluster._deployment.runtime  # noqa: SLF001 - the public API cannot kill a server
    assert runtime is not None
    blocking.run(lambda: runtime.control(cluster.name, cluster.nodes[0].name, "kill"))


def _await_successor(cluster: blocking.Cluster) -> None:
    """Wait until a replica has replaced the first node, and all other nodes report ok."""
    assert cluster.plan is not None
    replicas = {node.name for node in cluster.plan.replicas if node.primary == cluster.nodes[0].name}
    links = {node.name: Link(node.addresses.control, within=5) for node in cluster.nodes[1:]}
    end = time.monotonic() + LIMIT
    try:
        while True:
            replies = {name: link.ask("CLUSTER INFO", "INFO replication") for name, link in links.items()}
            leads = any(b"role:master" in replies[name]["INFO replication"] for name in replicas)
            if leads and all(b"cluster_state:ok" in each["CLUSTER INFO"] for each in replies.values()):
                return
            if time.monotonic() > end:
                raise Failure("the servers did not fail over", "see their logs")
            time.sleep(LOOK_SECONDS)
    finally:
        for link in links.values():
            link.close()


def _insist(cluster: blocking.Cluster) -> None:
    status = cluster.status()
    assert cluster.plan is not None
    if not status.healthy or status.agreement.layout != cluster.plan.layout:
        raise Failure(f"not as it was made: {status.agreement.doubts}", "run it again")


def run_resets(specs: Sequence[tuple[Kind, ClusterSpec]], runs: int, tell: Callable[[str], None]) -> list[str]:
    """Return the table rows, in seconds. Each runtime uses one cluster for all rounds."""
    titles = ("idle", "own failover", "then reset", "reset at once", "at once/own")
    lines = [f"{'runtime':8} {' '.join(f'{title:20}' for title in titles)}".rstrip()]
    for kind, spec in specs:
        with tempfile.TemporaryDirectory(prefix="valkey-bench-") as folder:
            chosen = replace(spec, name=f"bench-{secrets.token_hex(3)}x", state_root=f"{folder}/state")
            with blocking.cluster(chosen) as cluster:
                found = []
                for number in range(runs):
                    found.append(turn := measure_reset(cluster))
                    tell(
                        f"{kind:8} {number + 1}/{runs}  idle {turn.idle:.3f} s, own failover {turn.own:.2f} s, then"
                        f" reset {turn.after:.2f} s, reset at once {turn.at_once:.2f} s"
                    )
        columns = ([getattr(turn, name) for turn in found] for name in ("idle", "own", "after", "at_once"))
        shown = " ".join(f"{spread(column)!s:20}" for column in columns)
        lines.append(f"{kind:8} {shown} {spread(turn.at_once / turn.own for turn in found)}")
    return lines
