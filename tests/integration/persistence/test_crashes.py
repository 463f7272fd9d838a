"""Data loss with AOF enabled when all servers of a shard crash."""

import os
import random
import signal
import threading
import time
from contextlib import suppress

import pytest
import redis

from tests.support.commands.rigs import every_mode
from tests.support.raw_client import ask
from tests.support.waiting import until, wait_for_exit

pytestmark = [pytest.mark.servers, pytest.mark.thorough]

ROUNDS = int(os.environ.get("VALKEY_BOOTSTRAP_TESTS_ROUNDS", "2"))


def count_up(port, key, confirmed):
    with redis.Redis(port=port, protocol=2, retry=None) as client, suppress(redis.ConnectionError):
        while True:
            confirmed.append(client.incr(key))


def at_any_moment(_port):
    time.sleep(random.random())


def during_an_fsync(port):
    with redis.Redis(port=port, protocol=2) as client:
        deadline = time.monotonic() + 30
        while not client.info("persistence")["aof_pending_bio_fsync"]:
            assert time.monotonic() < deadline


@pytest.mark.timeout(60 + 20 * ROUNDS)
@pytest.mark.parametrize(
    ("appendfsync", "await_moment"),
    [("everysec", at_any_moment), ("everysec", during_an_fsync), ("always", at_any_moment)],
)
@every_mode
def test_confirmed_writes_that_are_lost(processes, appendfsync, await_moment, record_property):
    """To see the numbers, add `--junitxml FILE`."""
    rig = processes
    rig.ok("--nodes", 2, "--replicas", 1, "--set", f"appendfsync={appendfsync}")
    port, _ = rig.ports()
    lost = []
    for turn in range(ROUNDS):
        servers, confirmed = rig.command.processes(), []
        writer = threading.Thread(target=count_up, args=(port, f"count{turn}", confirmed))
        writer.start()
        until(lambda confirmed=confirmed: len(confirmed) > 1000)
        await_moment(port)
        for server in servers:
            os.kill(server.pid, signal.SIGKILL)
        wait_for_exit(servers)
        writer.join()
        rig.ok("start")
        lost.append(max(0, confirmed[-1] - int(ask(port, "GET", f"count{turn}") or 0)))
    record_property("lost writes of each round", str(lost))
    assert rig.json("status")["health"] == "ok"
    assert appendfsync == "everysec" or not any(lost)
