"""Creates and deletes many clusters from several processes, and checks for collisions and leftovers."""

from __future__ import annotations

import random
import secrets
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations
from multiprocessing import get_context
from pathlib import Path

import anyio

import valkey_bootstrap
from scripts._bench.cold import Kind
from scripts._bench.leftovers import LeakDetector
from scripts._bench.results import spread
from valkey_bootstrap import ClusterSpec
from valkey_bootstrap.concurrency import run_concurrently

CONCURRENCY = 2
"""The number of concurrent clusters per process."""
HOLD_SECONDS = 1.0
"""The maximum lifetime of a cluster."""


@dataclass(frozen=True, slots=True)
class ChurnJob:
    """A planned cluster: its specification, and when it is created and deleted.

    Args:
        kind: the runtime of its servers.
        spec: its specification.
        before: seconds between the end of the previous cluster and its creation.
        hold: seconds between its creation and its deletion.
    """

    kind: Kind
    spec: ClusterSpec
    before: float
    hold: float


@dataclass(frozen=True, slots=True)
class ChurnResult:
    """The result for one cluster.

    Args:
        kind: the runtime of its servers.
        name: its name.
        ports: the ports of its servers.
        began: when its creation began (`time.monotonic`, which is the same clock for all processes).
        created: the seconds of its creation.
        deleted: the seconds of its deletion.
        ended: when it was deleted.
        error: the error, "" if there was none.
    """

    kind: Kind
    name: str
    ports: tuple[int, ...] = ()
    began: float = 0.0
    created: float = 0.0
    deleted: float = 0.0
    ended: float = 0.0
    error: str = ""


def generate_jobs(seed: int, count: int, specs: Sequence[tuple[Kind, ClusterSpec]], root: str) -> list[ChurnJob]:
    """Generate random clusters of 1 to 6 nodes, some with replicas, split evenly among the runtimes."""
    rng = random.Random(seed)  # noqa: S311 - the same seed must give the same numbers
    suffix = secrets.token_hex(3)
    jobs = []
    for number in range(count):
        kind, spec = specs[number % len(specs)]
        nodes = rng.randint(1, 6)
        replicas = rng.randint(0, 1) if nodes > 1 else 0
        spec = replace(spec, name=f"churn{suffix}-{number}x", nodes=nodes, replicas=replicas, state_root=root)
        jobs.append(ChurnJob(kind, spec, rng.uniform(0, 0.5), rng.uniform(0, HOLD_SECONDS)))
    rng.shuffle(jobs)
    return jobs


def run_jobs(jobs: Sequence[ChurnJob]) -> list[ChurnResult]:
    """Create and delete the clusters of one process, `CONCURRENCY` at a time."""
    return anyio.run(_run_jobs, jobs)


async def _run_jobs(jobs: Sequence[ChurnJob]) -> list[ChurnResult]:
    batches: list[list[ChurnResult]] = []

    async def worker(assigned: Iterable[ChurnJob]) -> None:
        batches.append([await _run_job(job) for job in assigned])

    await run_concurrently(partial(worker, jobs[i::CONCURRENCY]) for i in range(CONCURRENCY))
    return [result for batch in batches for result in batch]


async def _run_job(job: ChurnJob) -> ChurnResult:
    name = job.spec.name
    await anyio.sleep(job.before)
    started = time.monotonic()
    try:
        cluster = await valkey_bootstrap.create(job.spec)
        created = time.monotonic() - started
        ports = tuple(address.port for address in cluster.endpoints())
        await anyio.sleep(job.hold)
        status = await cluster.status()
        deleting = time.monotonic()
        await cluster.delete()
    except Exception as error:  # noqa: BLE001 - every error is reported
        return ChurnResult(
            job.kind, name, began=started, ended=time.monotonic(), error=f"{type(error).__name__}: {error}"
        )
    ended = time.monotonic()
    problem = "" if status.healthy and len(status.nodes) == job.spec.nodes else "not healthy"
    return ChurnResult(job.kind, name, ports, started, created, ended - deleting, ended, problem)


async def _delete_clusters(jobs: Iterable[ChurnJob]) -> None:
    """Delete leaked clusters once they have been reported."""
    for job in jobs:
        with suppress(valkey_bootstrap.BootstrapError):
            await valkey_bootstrap.delete(job.spec.name, runtime=job.kind, state_root=job.spec.state_root)


def run_churn(
    specs: Sequence[tuple[Kind, ClusterSpec]], count: int, processes: int, seed: int, log: Callable[[str], None]
) -> tuple[list[str], bool]:
    """Return the table rows, and whether no cluster failed, collided with another or leaked.

    Args:
        specs: each runtime, with the base spec of its clusters.
        count: the number of clusters.
        processes: the number of processes that create them.
        seed: the random seed for sizes and delays.
        log: called with a message for each problem.
    """
    started = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        root = Path(directory) / "state"
        jobs = generate_jobs(seed, count, specs, str(root))
        shares = [jobs[i::processes] for i in range(processes)]
        # Processes that are spawned, not forked, do not inherit the open files of this one.
        with ProcessPoolExecutor(processes, get_context("spawn")) as pool:
            results = [run for share in pool.map(run_jobs, shares) for run in share]
        elapsed = time.monotonic() - started
        problems = [f"{run.name}: {run.error}" for run in results if run.error] + find_collisions(results)
        with LeakDetector(root, {kind for kind, _ in specs}) as leftovers:
            leaks = [f"{run.name}: left {leak}" for run in results for leak in leftovers.of(run.name, run.ports)]
            leaks += [f"left at the end: {leak}" for leak in leftovers.anything()]
        if leaks:
            anyio.run(_delete_clusters, jobs)
    for line in (*problems, *leaks):
        log(line)
    lines = [f"{'runtime':8} {'clusters':>8} {'failed':>6} {'create':20} {'delete':20}"]
    counts = Counter(run.kind for run in results)
    for kind, _ in specs:
        good = [run for run in results if run.kind == kind and not run.error]
        columns = (spread(run.created for run in good), spread(run.deleted for run in good))
        lines.append(f"{kind:8} {counts[kind]:8} {counts[kind] - len(good):6} {columns[0]!s:20} {columns[1]!s:20}")
    lines.append(
        f"{count} clusters from {processes} processes in {elapsed:.1f} s, at most {peak_concurrency(results)} at once:"
        f" {len(problems)} failed or collided, {len(leaks)} left"
    )
    return lines, not problems and not leaks


def find_collisions(results: Iterable[ChurnResult]) -> list[str]:
    """Return a message for each pair of clusters that used the same port at the same time."""
    return [
        f"{one.name} and {other.name}: both had ports {sorted(shared)}"
        for one, other in combinations(results, 2)
        if (shared := {*one.ports} & {*other.ports}) and one.began + one.created < other.ended
        and other.began + other.created < one.ended
    ]  # fmt: skip


def peak_concurrency(results: Iterable[ChurnResult]) -> int:
    """Return the peak number of concurrent clusters, including unfinished ones."""
    steps = sorted((timestamp, change) for run in results for timestamp, change in ((run.began, 1), (run.ended, -1)))
    peak = current = 0
    for _, change in steps:
        current += change
        peak = max(peak, current)
    return peak
