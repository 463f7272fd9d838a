"""No write that a replica has confirmed is lost when a primary is killed and healed, or when everything crashes."""

import threading
from contextlib import contextmanager, suppress

import pytest
import redis

from tests.support.prerequisites import THOROUGH
from tests.support.waiting import until
from valkey_bootstrap import blocking

ROUNDS = 20 if THOROUGH else 1
PAUSE_SECONDS = 0.01

pytestmark = [pytest.mark.timeout(180 + 30 * ROUNDS), pytest.mark.sampled("process")]


@contextmanager
def writing(cluster):
    """Write keys during the block. Provide the list of those that `WAIT` has confirmed."""
    confirmed = []
    ended = threading.Event()

    def write():
        number = 0
        with cluster.client(socket_timeout=2, socket_connect_timeout=1, retry=None) as client:
            while not ended.wait(PAUSE_SECONDS):
                number += 1
                # `WAIT` counts for the writes of its own connection.
                with suppress(redis.RedisError), client.pipeline(transaction=False) as pipeline:
                    _, copies = pipeline.set(f"key{number}", 1).execute_command("WAIT", 1, 1000).execute()
                    if copies:
                        confirmed.append(f"key{number}")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield confirmed
    finally:
        ended.set()
        writer.join()


def await_a_write(confirmed):
    before = len(confirmed)
    until(lambda: len(confirmed) > before)


def kill_and_heal(_rig, cluster, confirmed):
    with cluster.killed(key="any"):
        await_a_write(confirmed)


def crash_and_start(rig, cluster, _confirmed):
    rig.kill(*(node.name for node in cluster.nodes))
    cluster.start()


@pytest.mark.parametrize("disturb", [kill_and_heal, crash_and_start])
def test_rounds_under_a_writer(rig, disturb, record_property):
    cluster = blocking.create(**rig.spec(mode="sentinel", sentinel_settings={"down-after-milliseconds": "2000"}))
    with writing(cluster) as confirmed:
        for turn in range(ROUNDS):
            await_a_write(confirmed)
            if turn % 2:
                cluster.failover(cluster.status().primary.name)
            disturb(rig, cluster, confirmed)
        await_a_write(confirmed)
    record_property("confirmed writes", len(confirmed))
    with cluster.client(decode_responses=True) as client:
        assert set(confirmed) - set(client.keys()) == set()
