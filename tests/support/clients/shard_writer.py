"""Writes to all shards of a cluster until stdin ends. Then prints what a client would have noticed, as JSON.

Usage: shard_writer.py HOST, with the password on the first line of stdin. It prints a line once all shards are served.
"""

# ruff: noqa: T201

from __future__ import annotations

import itertools
import json
import secrets
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import redis
from redis.backoff import NoBackoff
from redis.crc import key_slot
from redis.exceptions import RedisClusterException, RedisError
from redis.retry import Retry

WRITERS = 6
MAX_SECONDS = 900


def connect(host: str, password: str) -> redis.RedisCluster:
    return redis.RedisCluster(
        host, password=password, socket_timeout=1, socket_connect_timeout=1, retry=Retry(NoBackoff(), 0),
        dynamic_startup_nodes=True,
    )  # fmt: skip


def write(host: str, password: str, key: str, barrier: threading.Barrier, stop: threading.Event) -> tuple[int, float]:
    """Append numbers to a list. Return how many were acknowledged, and the longest time between two of them."""
    client, written, longest = None, 0, 0.0
    started = last = time.monotonic()
    while last < started + MAX_SECONDS and time.monotonic() < last + 300:
        # Only a write that starts after the event ends the run, so a shard that is still unresponsive is counted.
        final = stop.is_set()
        try:
            client = client or connect(host, password)
            client.rpush(key, written)
        except (RedisError, RedisClusterException):
            client = None
            time.sleep(0.1)
            continue
        if not written:
            barrier.wait(60)
            last = time.monotonic()
        written, longest, last = written + 1, max(longest, time.monotonic() - last), time.monotonic()
        if final:
            return written, longest
        time.sleep(0.02)
    raise TimeoutError(f"{key} was not served to the end")


def main() -> None:
    host, password, run = sys.argv[1], input(), secrets.token_hex(4)
    names = (f"{run}:{number}" for number in itertools.count())
    keys = [next(key for key in names if key_slot(key.encode()) * WRITERS // 16384 == part) for part in range(WRITERS)]
    barrier, stop = threading.Barrier(WRITERS + 1), threading.Event()
    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write, host, password, key, barrier, stop) for key in keys]
        barrier.wait(60)
        print("writing", flush=True)
        sys.stdin.read()
        stop.set()
    written, outages = zip(*(writer.result() for writer in writers), strict=True)
    with connect(host, password) as client:
        stored = [set(map(int, client.lrange(key, 0, -1))) for key in keys]
    lost = sum(len(set(range(count)) - values) for count, values in zip(written, stored, strict=True))
    print(json.dumps({"written": sum(written), "lost": lost, "silence": round(max(outages), 1)}))


if __name__ == "__main__":
    main()
