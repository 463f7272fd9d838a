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
from scripts._bench.leftovers import Leftovers
from scripts._bench.results import spread
from valkey_bootstrap import ClusterSpec
from valkey_bootstrap.concurrency import run_concurrently

LANES = 2
"""The number of concurrent clusters per process."""
HOLD_SECONDS = 1.0
"""The maximum lifetime of a cluster."""


@dataclass(frozen=True, slots=True)
class Life:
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
class Lived:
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


def draw(seed: int, count: int, specs: Sequence[tuple[Kind, ClusterSpec]], root: str) -> list[Life]:
    """Generate random clusters of 1 to 6 nodes, some with replicas, split evenly among the runtimes."""
    drawn = random.Random(seed)  # noqa: S311 - the same seed must give the same numbers
    suffix = secrets.token_hex(3)
    found = []
    for number in range(count):
        kind, spec = specs[number % len(specs)]
        nodes = drawn.randint(1, 6)
        replicas = drawn.randint(0, 1) if nodes > 1 else 0
        spec = replace(spec, name=f"churn{suffix}-{number}x", nodes=nodes, replicas=replicas, state_root=root)
        found.append(Life(kind, spec, drawn.uniform(0, 0.5), drawn.uniform(0, HOLD_SECONDS)))
    drawn.shuffle(found)
    return found


def live_all(lives: Sequence[Life]) -> list[Lived]:
    """Create and delete the clusters of one process, `CONCURRENCY` at a time."""
    return anyio.run(_live_all, lives)


async def _live_all(lives: Sequence[Life]) -> list[Lived]:
    found: list[list[Lived]] = []

    async def lane(mine: Iterable[Life]) -> None:
        found.append([await _live(life) for life in mine])

    await run_concurrently(partial(lane, lives[at::LANES]) for at in range(LANES))
    return [lived for lane_of_them in found for lived in lane_of_them]


async def _live(life: Life) -> Lived:
    name = life.spec.name
    await anyio.sleep(life.before)
    began = time.monotonic()
    try:
        cluster = await valkey_bootstrap.create(life.spec)
        created = time.monotonic() - began
        ports = tuple(address.port for address in cluster.endpoints())
        await anyio.sleep(life.hold)
        status = await cluster.status()
        deleting = time.monotonic()
        await cluster.delete()
    except Exception as error:  # noqa: BLE001 - every error is reported
        return Lived(life.kind, name, began=began, ended=time.monotonic(), error=f"{type(error).__name__}: {error}")
    ended = time.monotonic()
    strange = "" if status.healthy and len(status.nodes) == life.spec.nodes else "not healthy"
    return Lived(life.kind, name, ports, began, created, ended - deleting, ended, strange)


async def _remove(lives: Iterable[Life]) -> None:
    """Delete leaked clusters once they have been reported."""
    for life in lives:
        with suppress(valkey_bootstrap.BootstrapError):
            await valkey_bootstrap.delete(life.spec.name, runtime=life.kind, state_root=life.spec.state_root)


def run_churn(
    specs: Sequence[tuple[Kind, ClusterSpec]], count: int, processes: int, seed: int, tell: Callable[[str], None]
) -> tuple[list[str], bool]:
    """Return the table rows, and whether no cluster failed, collided with another or leaked.

    Args:
        specs: each runtime, with the base spec of its clusters.
        count: the number of clusters.
        processes: the number of processes that create them.
        seed: the random seed for sizes and delays.
        log: called with a message for each problem.
    """
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as folder:
        root = Path(folder) / "state"
        lives = draw(seed, count, specs, str(root))
        shares = [lives[at::processes] for at in range(processes)]
        # Processes that are spawned, not forked, do not inherit the open files of this one.
        with ProcessPoolExecutor(processes, get_context("spawn")) as pool:
            lived = [each for share in pool.map(live_all, shares) for each in share]
        took = time.monotonic() - began
        wrong = [f"{each.name}: {each.error}" for each in lived if each.error] + collisions(lived)
        with Leftovers(root, {kind for kind, _ in specs}) as leftovers:
            left = [f"{each.name}: left {what}" for each in lived for what in leftovers.of(each.name, each.ports)]
            left += [f"left at the end: {what}" for what in leftovers.anything()]
        if left:
            anyio.run(_remove, lives)
    for line in (*wrong, *left):
        tell(line)
    lines = [f"{'runtime':8} {'clusters':>8} {'failed':>6} {'create':20} {'delete':20}"]
    counts = Counter(each.kind for each in lived)
    for kind, _ in specs:
        good = [each for each in lived if each.kind == kind and not each.error]
        columns = (spread(each.created for each in good), spread(each.deleted for each in good))
        lines.append(f"{kind:8} {counts[kind]:8} {counts[kind] - len(good):6} {columns[0]!s:20} {columns[1]!s:20}")
    lines.append(
        f"{count} clusters from {processes} processes in {took:.1f} s, at most {most_at_once(lived)} at once:"
        f" {len(wrong)} failed or collided, {len(left)} left"
    )
    return lines, not wrong and not left


def collisions(lived: Iterable[Lived]) -> list[str]:
    """Return a message for each pair of clusters that used the same port at the same time."""
    return [
        f"{one.name} and {other.name}: both had ports {sorted(shared)}"
        for one, other in combinations(lived, 2)
        if (shared := {*one.ports} & {*other.ports}) and one.began + one.created < other.ended
        and other.began + other.created < one.ended
    ]  # fmt: skip


def most_at_once(lived: Iterable[Lived]) -> int:
    """Return the peak number of concurrent clusters, including unfinished ones."""
    steps = sorted((at, change) for each in lived for at, change in ((each.began, 1), (each.ended, -1)))
    most = now = 0
    for _, change in steps:
        now += change
        most = max(most, now)
    return most
