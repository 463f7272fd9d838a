"""The application that `compat.py` runs: it sends one workload with redis-py."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from typing import NamedTuple

from redis import Redis

_PIPELINE_LENGTH = 1000
_LARGE_VALUE = b"some text " * 100_000


class Workload(NamedTuple):
    commands: int
    send: Callable[[Redis, int], None]


def _send_pipelined(client: Redis, commands: int) -> None:
    for first in range(0, commands, _PIPELINE_LENGTH):
        pipeline = client.pipeline(transaction=False)
        for number in range(first, first + _PIPELINE_LENGTH):
            pipeline.set(f"user:{number}:name", "value")
        pipeline.execute()


def _send_one_at_a_time(client: Redis, commands: int) -> None:
    for number in range(commands):
        client.set(f"user:{number}:name", "value")


def _send_large_values(client: Redis, commands: int) -> None:
    for number in range(commands):
        client.set(f"page:{number}", _LARGE_VALUE)


WORKLOADS: Mapping[str, Workload] = {
    "pipelined": Workload(1_000_000, _send_pipelined),
    "one at a time": Workload(100_000, _send_one_at_a_time),
    "values of 1 MB": Workload(100, _send_large_values),
}


def main(name: str, commands: str) -> None:
    with Redis.from_url(os.environ["VALKEY_URL"]) as client:
        WORKLOADS[name].send(client, int(commands))


if __name__ == "__main__":
    main(*sys.argv[1:])
