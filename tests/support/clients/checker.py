"""A client that writes and reads during a test, and counts the acknowledged writes that the cluster has lost.

    with Checker(ports) as checker:
        ...                                  # change or disturb the cluster
        verdict = checker.verdict()
    assert (verdict.lost, verdict.stale, verdict.errors) == (0, 0, 0)

The client runs in its own process, so that it does not share Python's interpreter lock with the test. Each of its
threads has its own keys, and writes every value only once. So it knows which values a read may return. A write that was
not acknowledged may take effect at any time or never. So reads may return its value, but do not have to.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from typing import Any, Self

from redis import Redis, Sentinel
from redis.cluster import RedisCluster
from redis.exceptions import RedisError

from tests.support.paths import PROJECT

EXIT_SECONDS = 90
"""How long the client may take to exit."""

# redis-py's cluster client raises an AttributeError if it has just removed the node from its list.
_REQUEST_ERRORS = (RedisError, OSError, AttributeError)

PAUSE_SECONDS = 0.005
"""Seconds between two requests of a thread. A client that uses a whole core would slow down the servers."""

FINAL_READ_SECONDS = 30
"""Seconds for which keys are read at the end. Those that could not be read by then are reported."""

REPLY_SECONDS = 2
"""The timeout of a request. redis-py retries ten times, which must fit into `EXIT_SECONDS`."""


@dataclass(frozen=True)
class Verdict:
    """The client's counters.

    Args:
        writes: acknowledged writes, except for the first write of each key, which precedes the block.
        reads: successful reads.
        lost: keys whose last acknowledged write was missing at the end.
        stale: reads that returned an older value than the last acknowledged one.
        errors: requests that failed despite the client library's own retries.
        unread: keys that could not be read at the end.
        p50, p99, slowest: request latencies in milliseconds.
        examples: sample messages about errors and wrong values.
    """

    writes: int
    reads: int
    lost: int
    stale: int
    errors: int
    unread: int
    p50: float
    p99: float
    slowest: float
    examples: tuple[str, ...] = ()

    @property
    def clean(self) -> bool:
        """Whether every key could be read, and no acknowledged write was lost. Requests may have failed."""
        return not (self.lost or self.stale or self.unread)


class Checker:
    """Runs the client in a subprocess for the duration of the `with` block.

    Args:
        ports: the ports on 127.0.0.1 of one cluster node, of all standalone servers, or of the Sentinels.
        keys: the total number of keys, spread over the slots.
        threads: the number of client threads.
        options: redis-py client options, such as ``password``, ``ssl`` and ``ssl_ca_certs``.
    """

    def __init__(
        self, ports: Sequence[int], *, mode: str = "cluster", keys: int = 2000, threads: int = 3, **options: Any
    ) -> None:
        config = {"ports": list(ports), "mode": mode, "keys": keys, "threads": threads, "options": options}
        self._config_line = json.dumps(config) + "\n"
        self._verdict: Verdict | None = None

    def __enter__(self) -> Self:
        root = PROJECT
        argv = [sys.executable, "-m", "tests.support.clients.checker"]
        self._process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=root)
        assert self._process.stdin
        assert self._process.stdout
        self._process.stdin.write(self._config_line)
        self._process.stdin.flush()
        assert self._process.stdout.readline() == "ready\n", "the checker could not write its keys"
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def verdict(self) -> Verdict:
        """Stop the client, and return its counts."""
        if self._verdict is None:
            output, _ = self._process.communicate("stop\n", timeout=EXIT_SECONDS)
            counts = json.loads(output.splitlines()[-1])
            self._verdict = Verdict(**{**counts, "examples": tuple(counts["examples"])})
        return self._verdict


@dataclass
class _KeyState:
    """The values that a key may have: the last acknowledged one, and all whose writes were not acknowledged."""

    acknowledged: int = 0
    unacknowledged: set[int] = field(default_factory=set)


@dataclass
class _Worker:
    """One thread of the client, with its keys and its counts."""

    client: Any
    names: list[str]
    seed: int
    stop: threading.Event
    known: dict[str, _KeyState] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=lambda: dict.fromkeys(("writes", "reads", "stale", "errors"), 0))
    taken: list[float] = field(default_factory=list)
    examples: list[str] = field(default_factory=list)
    number: int = 0

    def begin(self) -> None:
        """Write every key once."""
        for name in self.names:
            self.known[name] = _KeyState()
            self.write(name)
        self.counts["writes"] = 0

    def run(self) -> None:
        """Write and read random keys until `stop` is set."""
        rng = random.Random(self.seed)
        while not self.stop.is_set():
            name = rng.choice(self.names)
            if rng.random() < 0.5:
                self.write(name)
            else:
                self.read(name)
            time.sleep(PAUSE_SECONDS)

    def write(self, name: str) -> None:
        """Write a new value."""
        self.number += 1
        known = self.known[name]
        started = time.perf_counter()
        try:
            self.client.set(name, self.number)
        except _REQUEST_ERRORS as error:
            known.unacknowledged.add(self.number)
            self._failed(f"SET {name}: {error!r}")
        else:
            known.acknowledged = self.number
            self.counts["writes"] += 1
        self.taken.append(time.perf_counter() - started)

    def read(self, name: str) -> None:
        """Read a key, and check its value."""
        started = time.perf_counter()
        try:
            reply = self.client.get(name)
        except _REQUEST_ERRORS as error:
            self._failed(f"GET {name}: {error!r}")
        else:
            self.counts["reads"] += 1
            if not self.right(name, reply):
                self.counts["stale"] += 1
                self._example(f"GET {name} gave {reply!r} after {self.known[name].acknowledged} was acknowledged")
        self.taken.append(time.perf_counter() - started)

    def right(self, name: str, reply: bytes | None) -> bool:
        """Whether a read may return this value."""
        known = self.known[name]
        value = int(reply or 0)
        return value == known.acknowledged or value in known.unacknowledged

    def last(self) -> tuple[int, int]:
        """Read every key at the end. Return how many are lost, and how many cannot be read."""
        lost = 0
        reason = ""
        unread = deque(self.names)
        deadline = time.monotonic() + FINAL_READ_SECONDS
        while unread and time.monotonic() < deadline:
            name = unread.popleft()
            try:
                reply = self.client.get(name)
            except _REQUEST_ERRORS as error:
                unread.append(name)
                reason = repr(error)
                time.sleep(0.1)
                continue
            if not self.right(name, reply):
                lost += 1
                self._example(f"{name} is {reply!r}, and {self.known[name].acknowledged} was acknowledged")
        if unread:
            self._example(f"{unread[0]} cannot be read: {reason}")
        return lost, len(unread)

    def _failed(self, message: str) -> None:
        self.counts["errors"] += 1
        self._example(message)

    def _example(self, message: str) -> None:
        if len(self.examples) < 5:
            self.examples.append(message)


class _StandaloneClient:
    """Sends commands to the primary among some servers. After an error, it tries the next server."""

    def __init__(self, ports: Sequence[int], **options: Any) -> None:
        self._servers = deque(Redis("127.0.0.1", port, retry=None, **options) for port in ports)

    def get(self, name: str) -> Any:
        return self._execute("GET", name)

    def set(self, name: str, value: int) -> Any:
        return self._execute("SET", name, value)

    def _execute(self, *command: str | int) -> Any:
        # A demoted primary still serves reads, so the role is checked in the same transaction.
        with self._servers[0].pipeline() as transaction:
            try:
                (role, *_), reply = transaction.role().execute_command(*command).execute()
            except RedisError:
                self._servers.rotate()
                raise
        if role != b"master":
            self._servers.rotate()
            raise RedisError("the server is a replica")
        return reply


def _connect(mode: str, ports: Sequence[int], **options: Any) -> Any:
    if mode == "standalone":
        return _StandaloneClient(ports, **options)
    if mode == "sentinel":
        return Sentinel([("127.0.0.1", port) for port in ports], **options).master_for("mymaster")
    return RedisCluster(host="127.0.0.1", port=ports[0], **options)


def main() -> None:
    """Run the client. The first line of stdin is its configuration, and the second line stops it."""
    config = json.loads(sys.stdin.readline())
    stop = threading.Event()
    workers = [
        _Worker(
            _connect(config["mode"], config["ports"], socket_timeout=REPLY_SECONDS, **config["options"]),
            [f"checker-{thread}-{number}" for number in range(config["keys"] // config["threads"])],
            thread,
            stop,
        )
        for thread in range(config["threads"])
    ]
    for worker in workers:
        worker.begin()
    threads = [threading.Thread(target=worker.run) for worker in workers]
    for thread in threads:
        thread.start()
    print("ready", flush=True)  # noqa: T201 - read by the parent process
    sys.stdin.readline()
    stop.set()
    for thread in threads:
        thread.join()
    with ThreadPoolExecutor(len(workers)) as pool:
        final_reads = list(pool.map(_Worker.last, workers))
    latencies = sorted(1000 * seconds for worker in workers for seconds in worker.taken)
    verdict = Verdict(
        **{key: sum(worker.counts[key] for worker in workers) for key in ("writes", "reads", "stale", "errors")},
        lost=sum(lost for lost, _ in final_reads),
        unread=sum(unread for _, unread in final_reads),
        p50=round(latencies[len(latencies) // 2], 2),
        p99=round(latencies[len(latencies) * 99 // 100], 2),
        slowest=round(latencies[-1], 2),
        examples=tuple(example for worker in workers for example in worker.examples),
    )
    print(json.dumps(asdict(verdict)))  # noqa: T201 - read by the parent process


if __name__ == "__main__":
    main()
