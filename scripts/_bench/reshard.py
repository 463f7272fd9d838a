"""Measures slot migration with this project, with valkey-cli, and with a bare server-side migration job."""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from itertools import count
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Event
from statistics import median
from typing import Any, Literal

import redis
from redis.cluster import RedisCluster
from redis.exceptions import RedisError

from scripts._bench.failures import BenchmarkError
from scripts._bench.machine import version_of
from scripts._bench.programs import COMMAND, TIMEOUT, Timing, run_timed
from scripts._bench.results import spread
from scripts._bench.turns import record
from valkey_bootstrap import ClusterSpec, blocking
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.moves import SlotMove
from valkey_bootstrap.planning.site import parse_version
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.reconcile.migration.move_slots import move_slots

Tool = Literal["ours", "valkey-cli", "one job"]

SLOTS = 4096
COMMAND_SLOTS = 2000
"""The number of slots moved in the end-to-end benchmark, whose keys are spread over all slots."""
KEYS_PER_BATCH = 1000
"""The number of keys that valkey-cli sends per command before Valkey 9. Its default of 10 is slower."""


@dataclass(frozen=True, slots=True)
class MigrationCase:
    """A migration to measure: the number of keys, the replicas of each of the two primaries, and the binaries."""

    keys: int
    replicas: int
    slots_at_once: int | None
    server: str
    cli: str

    @property
    def is_atomic(self) -> bool:
        """Whether the servers support atomic slot migration."""
        return _version(self.server) >= (9,)


@dataclass(frozen=True, slots=True)
class MigrationResult:
    """The result of one migration: its duration, and the latency of each concurrent request in milliseconds."""

    tool: Tool
    keys: int
    seconds: float
    requests: Sequence[float]
    errors: int


@cache
def _version(binary: str) -> tuple[int, ...]:
    return parse_version(version_of(binary, "--version"))


def _require_atomic_migration(cli: str) -> None:
    if _version(cli) < (9, 1):
        raise BenchmarkError("this valkey-cli has no atomic slot migration", "give version 9.1 or newer by --cli PATH")


@cache
def hash_tags() -> list[str]:
    """Return a hash tag for each slot that is moved, in the order of the slots."""
    by_slot: dict[int, str] = {}
    for number in count():
        tag = f"{{{number}}}"
        slot = key_slot(tag)
        if slot < SLOTS and slot not in by_slot:
            by_slot[slot] = tag
            if len(by_slot) == SLOTS:
                break
    return [by_slot[slot] for slot in range(SLOTS)]


def fill_slots(port: int, keys: int) -> None:
    """Write small keys, spread over the slots."""
    per_slot, rest = divmod(keys, SLOTS)
    with redis.Redis(port=port, protocol=2, socket_timeout=60) as client:
        pipe = client.pipeline(transaction=False)
        for index, tag in enumerate(hash_tags()):
            if number := per_slot + (index < rest):
                pipe.execute_command("MSET", *(arg for n in range(number) for arg in (f"{tag}{n}", f"value-{n:08}")))
            if index % 64 == 63:
                pipe.execute()
        pipe.execute()


def _generate_load(ports: Sequence[int], stop: Event, results: Connection) -> None:
    """Read and write keys of the moving slots until `stop` is set. Then send the times and the number of errors."""
    client: Any = RedisCluster(host="127.0.0.1", port=ports[0], protocol=2)
    names = [f"{tag}client" for tag in hash_tags()[::7]]
    milliseconds, errors, number = [], 0, 0
    results.send("ready")
    while not stop.is_set():
        name = names[number * 31 % len(names)]
        started = time.perf_counter()
        try:
            if number % 2:
                client.set(name, number)
            else:
                client.get(name)
        except RedisError:
            errors += 1
        milliseconds.append((time.perf_counter() - started) * 1000)
        number += 1
        time.sleep(0.0005)
    results.send((milliseconds, errors))


@contextmanager
def background_client(ports: Sequence[int]) -> Iterator[Callable[[], tuple[list[float], int]]]:
    """Run a client in its own process. The yielded function stops it, and returns its latencies and error count."""
    context = multiprocessing.get_context("spawn")
    stop, (ours, theirs) = context.Event(), context.Pipe()
    process = context.Process(target=_generate_load, args=(ports, stop, theirs), daemon=True)
    process.start()

    def stop_client() -> tuple[list[float], int]:
        stop.set()
        stats: tuple[list[float], int] = ours.recv()
        process.join(10)
        return stats

    try:
        if not ours.poll(20):
            raise BenchmarkError("the client does not start", "see the lines above")
        ours.recv()
        yield stop_client
    finally:
        stop.set()
        process.kill()
        process.join(10)


def measure(tool: Tool, move: MigrationCase) -> MigrationResult:
    """Measure one move on a new cluster of two primaries."""
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        spec = ClusterSpec(
            name="bench-reshard", nodes=2 + 2 * move.replicas, replicas=move.replicas, runtime="process",
            base_port="auto", server=move.server, state_root=directory,
        )  # fmt: skip
        with blocking.cluster(spec) as cluster:
            ports = [node.addresses.control.port for node in cluster.nodes[:2]]
            fill_slots(ports[0], move.keys)
            with background_client(ports) as stop_client:
                started = time.monotonic()
                _MOVES[tool](cluster, move)
                seconds = time.monotonic() - started
                requests, errors = stop_client()
            _verify_keys_moved(ports, move.keys)
            return MigrationResult(tool, move.keys, seconds, requests, errors)


def _move_ours(cluster: blocking.Cluster, move: MigrationCase) -> None:
    deployment = cluster._deployment  # noqa: SLF001 - only the move is measured, not the whole command
    source, target = (node.name for node in deployment.nodes[:2])
    slots = SlotMove(source, target, ((0, SLOTS - 1),))

    async def run() -> None:
        reporter = Reporter(cluster.name)
        with reporter.phase("move", "Moving", "Moved", total=SLOTS) as phase:
            async with deployment.clients() as clients:
                await move_slots(deployment, clients, [slots], phase, max_slots=move.slots_at_once)

    blocking.run(run)


def _move_cli(cluster: blocking.Cluster, move: MigrationCase) -> None:
    """Run valkey-cli in its fastest form for these servers."""
    argv = _cli_argv(cluster, move.cli, SLOTS)
    if move.is_atomic:
        argv.append("--cluster-use-atomic-slot-migration")
    else:
        argv += ["--cluster-pipeline", str(KEYS_PER_BATCH)]
    run_timed(argv, "")


def _cli_argv(cluster: blocking.Cluster, cli: str, slots: int) -> list[str]:
    ids = [_query(cluster, index, "CLUSTER", "MYID") for index in (0, 1)]
    return [cli, "--cluster", "reshard", str(cluster.nodes[0].addresses.control), "--cluster-from", ids[0],
            "--cluster-to", ids[1], "--cluster-slots", str(slots), "--cluster-yes"]  # fmt: skip


def _move_raw(cluster: blocking.Cluster, move: MigrationCase) -> None:
    del move
    target = _query(cluster, 1, "CLUSTER", "MYID")
    _query(cluster, 0, "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", str(SLOTS - 1), "NODE", target)
    deadline = time.monotonic() + TIMEOUT
    while (state := _query(cluster, 0, "CLUSTER", "GETSLOTMIGRATIONS")[0][17]) != "success":
        if state in ("failed", "cancelled") or time.monotonic() > deadline:
            raise BenchmarkError(f"the server's own job ended as {state}", "see its log")
        time.sleep(0.01)


_MOVES: dict[Tool, Callable[[blocking.Cluster, MigrationCase], None]] = {
    "ours": _move_ours,
    "valkey-cli": _move_cli,
    "one job": _move_raw,
}


def _query(cluster: blocking.Cluster, index: int, *command: str) -> Any:
    with redis.Redis(port=cluster.nodes[index].addresses.control.port, protocol=2, decode_responses=True) as client:
        return client.execute_command(*command)


def _verify_keys_moved(ports: Sequence[int], keys: int) -> None:
    """Check that all keys are at the target. The client may have written further ones."""
    sizes = []
    for port in ports:
        with redis.Redis(port=port, protocol=2) as client:
            sizes.append(int(client.dbsize()))
    if sizes[0] or not keys <= sizes[1] <= keys + SLOTS:
        raise BenchmarkError(f"{keys} keys were moved, and now there are {sizes[0]} and {sizes[1]}", "run it again")


def run_reshard(moves: Sequence[MigrationCase], runs: int, log: Callable[[str], None]) -> list[str]:
    """Measure each migration with all tools, interleaved, and return the table rows."""
    lines = [f"{'keys':>8}  {'tool':10}  {'seconds':20} {'time/ours':15} p50/p99/max ms   errors"]
    for move in moves:
        tools: list[Tool] = ["ours", "valkey-cli"]
        if move.is_atomic:
            _require_atomic_migration(move.cli)
            tools.append("one job")
        results: dict[Tool, list[MigrationResult]] = {tool: [] for tool in tools}
        for number in range(runs):
            for tool in tools:
                result = measure(tool, move)
                log(f"{move.keys:8}  {number + 1}/{runs}  {tool:10}  {_format_result(result)}")
                results[tool].append(result)
                if tool == "ours":
                    record(f"{move.keys} keys", seconds=result.seconds, slowest_request_ms=max(result.requests))
            tools.reverse()
        ours = median(result.seconds for result in results["ours"])
        lines += [_row(tool_results, ours) for tool_results in results.values()]
    return lines


def _row(results: Sequence[MigrationResult], ours: float) -> str:
    """Return the table row for one tool. `ours` is this project's time in seconds."""
    seconds = [result.seconds for result in results]
    requests = [request for result in results for request in result.requests]
    errors = sum(result.errors for result in results)
    return (
        f"{results[0].keys:8}  {results[0].tool:10}  {spread(seconds)!s:20} {median(seconds) / ours:<15.2f}"
        f" {_format_latencies(requests):16} {errors}"
    )


def run_commands(server: str, cli: str, keys: int, runs: int, log: Callable[[str], None]) -> list[str]:
    """Time `reshard` and valkey-cli with atomic slot migration, end to end. Both need Valkey 9."""
    _require_atomic_migration(cli)
    tools = ("valkey-bootstrap reshard", "valkey-cli, atomic")
    timings: dict[str, list[Timing]] = {tool: [] for tool in tools}
    for number in range(runs):
        for tool in tools if number % 2 == 0 else tools[::-1]:
            timings[tool].append(result := _measure_command(server, cli if tool == tools[1] else "", keys))
            log(f"{number + 1}/{runs}  {tool:24}  {result.seconds:.2f} s")
            if tool == tools[0]:
                record(tool, seconds=result.seconds, CPU_seconds=result.cpu)
    theirs = median(run.seconds for run in timings[tools[1]])
    return [
        f"{COMMAND_SLOTS} slots of a cluster with 6 nodes and {keys} keys",
        f"{'tool':24}  {'seconds':20} {'ratio':>6} {'CPU s':>6}",
        *(
            f"{tool:24}  {spread(run.seconds for run in samples)!s:20}"
            f" {median(run.seconds for run in samples) / theirs:6.2f} {median(run.cpu for run in samples):6.2f}"
            for tool, samples in timings.items()
        ),
    ]


def _measure_command(server: str, cli: str, keys: int) -> Timing:
    """Measure valkey-cli on a new cluster, or without `cli` this project's command."""
    with (
        tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory,
        blocking.cluster(name="bench-reshard", runtime="process", server=server, state_root=directory) as cluster,
    ):
        _fill_cluster(cluster, keys)
        source, target = (node.name for node in cluster.nodes[:2])
        ours = [*COMMAND, "reshard", cluster.name, "--from", source, "--to", target, "--count", str(COMMAND_SLOTS)]
        # This also compiles the modules.
        run_timed([*ours, "--dry-run"], directory)
        theirs = [*_cli_argv(cluster, cli, COMMAND_SLOTS), "--cluster-use-atomic-slot-migration"]
        timing = run_timed(theirs if cli else ours, directory)
        remaining = sum(last - first + 1 for first, last in cluster.status().nodes[0].slots)
        if remaining != 5461 - COMMAND_SLOTS:
            raise BenchmarkError(f"{source} has {remaining} slots after the move", "run it again")
        return timing


def _fill_cluster(cluster: blocking.Cluster, keys: int) -> None:
    """Write small keys into all slots, and wait until the replicas have them."""
    names = [f"key:{number}" for number in range(keys)]
    slots = [key_slot(name) for name in names]
    for node in cluster.status().nodes:
        for first, last in node.slots:
            with redis.Redis(port=node.addresses.control.port, protocol=2, socket_timeout=60) as client:
                pipe = client.pipeline(transaction=False)
                for name, slot in zip(names, slots, strict=True):
                    if first <= slot <= last:
                        pipe.set(name, f"value-{name}")
                pipe.wait(1, 30_000)
                pipe.execute()


def _format_result(result: MigrationResult) -> str:
    return f"{result.seconds:.2f} s, client {_format_latencies(result.requests)} ms, {len(result.requests)} requests"


def _format_latencies(requests: Sequence[float]) -> str:
    ordered = sorted(requests)
    p50, p99 = (ordered[int(len(ordered) * share)] for share in (0.5, 0.99))
    return f"{p50:.1f}/{p99:.1f}/{ordered[-1]:.1f}"
