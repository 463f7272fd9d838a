"""Data loss with AOF enabled when servers crash."""

import os
import random
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from dataclasses import replace

import pytest
import redis

from tests.support.commands.rigs import every_mode
from tests.support.paths import PROJECT
from tests.support.prerequisites import require_binary
from tests.support.raw_client import ask
from tests.support.waiting import until, wait_for_exit

pytestmark = pytest.mark.servers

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


@pytest.mark.thorough
@pytest.mark.timeout(60 + 20 * ROUNDS)
@pytest.mark.parametrize(
    ("appendfsync", "await_moment"),
    [("no", at_any_moment), ("everysec", at_any_moment), ("everysec", during_an_fsync), ("always", at_any_moment)],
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


@pytest.mark.skipif(sys.platform != "linux", reason="needs LD_PRELOAD")
@pytest.mark.sampled("cluster")
@every_mode
def test_a_primary_that_is_killed_on_a_busy_disk_keeps_every_write(processes, tmp_path):
    library, source = tmp_path / "slow_fsync.so", PROJECT / "tests" / "integration" / "slow_fsync.c"
    subprocess.run([require_binary("cc", "servers"), "-shared", "-fPIC", "-o", library, source], check=True, timeout=60)
    environment = {**processes.command.environment, "LD_PRELOAD": str(library)}
    replace(processes.command, environment=environment).ok("--nodes", 2, "--replicas", 1)
    port, _ = processes.ports()
    # With `everysec`, an fsync would begin within this time, and postpone the later writes.
    deadline = time.monotonic() + 1.5
    count = 0
    while time.monotonic() < deadline:
        count = ask(port, "INCR", "count")
    processes.kill(processes.node(0))
    processes.ok("start")
    assert processes.ok("cli", "GET", "count") == f"{count}\n"
