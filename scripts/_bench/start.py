"""Measures `start` of a stopped cluster whose nodes have an AOF of a given size."""

from __future__ import annotations

import random
import socket
import tempfile
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from statistics import median
from typing import NamedTuple

import redis

from scripts._bench.failures import BenchmarkError
from scripts._bench.programs import COMMAND, TIMEOUT, Timing, run_timed, temporary_cluster
from scripts._bench.results import spread
from scripts._bench.turns import record
from valkey_bootstrap import ClusterSpec, blocking
from valkey_bootstrap.planning.slots import key_slot

_MEGABYTE = 10**6
_VALUE = random.Random(0).randbytes(100)  # noqa: S311 - any bytes that an AOF rewrite cannot compress


class StartResult(NamedTuple):
    """One run, and the size of the smallest AOF before the cluster was stopped."""

    timing: Timing
    megabytes: float


def run_start(specs: Sequence[ClusterSpec], megabytes: int, runs: int, log: Callable[[str], None]) -> Iterator[str]:
    """Yield the table rows."""
    yield f"{'runtime':8} {'AOF MB':>6}  {'seconds':20} CPU s"
    for spec in specs:
        results = []
        for number in range(runs):
            result = _measure_start(spec, megabytes)
            results.append(result)
            seconds, cpu = result.timing
            log(f"{spec.runtime:8} {number + 1}/{runs}  {result.megabytes:.0f} MB of AOF per node, {seconds:.2f} s")
            record(f"start, {spec.runtime}", seconds=seconds, CPU_seconds=cpu)
        size = median(result.megabytes for result in results)
        duration = spread(result.timing.seconds for result in results)
        yield f"{spec.runtime:8} {size:6.0f}  {duration!s:20} {median(result.timing.cpu for result in results):5.2f}"


def _measure_start(spec: ClusterSpec, megabytes: int) -> StartResult:
    """Each run needs a new cluster: after `start`, a full sync may have rewritten the AOFs."""
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory, temporary_cluster(spec, directory) as name:
        cluster = blocking.attach(name, runtime=spec.runtime, state_root=directory)
        for node in cluster.status().nodes:
            if node.slots:
                first_slot, last_slot = node.slots[0]
                _fill_shard(node.addresses.host.port, range(first_slot, last_slot + 1), megabytes)
        keys = _count_keys(cluster)
        size = min(_aof_size(node.addresses.host.port) for node in cluster.nodes)
        run_timed([*COMMAND, "stop", name], directory)
        timing = run_timed([*COMMAND, "start", name], directory)
        if (left := _count_keys(cluster)) != keys:
            raise BenchmarkError(
                f"the cluster has {left} of {keys} keys after `start`", "run `stop` and `start` manually"
            )
    return StartResult(timing, size / _MEGABYTE)


def _fill_shard(port: int, slots: range, megabytes: int) -> None:
    """Send that many megabytes of SET commands to a primary, and wait until its replica has them."""
    tag = next(tag for tag in count() if key_slot(str(tag)) in slots)
    # With redis-py's pipeline, this would take several times as long as the measurement.
    commands = bytearray()
    numbers = count()
    while len(commands) < megabytes * _MEGABYTE:
        key = b"{%d}%d" % (tag, next(numbers))
        commands += b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n%s\r\n" % (len(key), key, len(_VALUE), _VALUE)
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as connection, connection.makefile("rb") as replies:
        connection.sendall(b"CLIENT REPLY OFF\r\n" + commands + b"CLIENT REPLY ON\r\nWAIT 1 0\r\n")
        if (replies.readline(), replies.readline()) != (b"+OK\r\n", b":1\r\n"):
            raise BenchmarkError(f"the server at port {port} did not confirm the writes", "run it again")


def _aof_size(port: int) -> int:
    with redis.Redis("127.0.0.1", port, protocol=2, socket_timeout=TIMEOUT) as client:
        return int(client.info("persistence")["aof_current_size"])


def _count_keys(cluster: blocking.Cluster) -> int:
    return sum(result.reply for result in cluster.call("DBSIZE", which="primaries"))
