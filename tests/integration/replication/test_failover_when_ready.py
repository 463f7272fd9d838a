"""Sentinels can replace a primary that dies at the moment when `create` returns."""

import psutil
import pytest
import redis

from tests.support.prerequisites import THOROUGH
from tests.support.raw_client import ask
from tests.support.waiting import until
from valkey_bootstrap import blocking

ROUNDS = 20 if THOROUGH else 1
QUICK = {"down-after-milliseconds": "1000"}


def primary_named_by(sentinel_port):
    with redis.Redis(host="127.0.0.1", port=sentinel_port, protocol=2) as sentinel:
        _, port = sentinel.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")
    return int(port)


@pytest.mark.parametrize("attempt", range(ROUNDS))
def test_a_primary_that_is_killed_when_ready_gets_a_successor_with_the_last_key(processes, attempt):
    cluster = blocking.create(**processes.spec(mode="sentinel", replicas=2, sentinel_settings=QUICK))
    primary, _, _, *sentinels = [node.addresses.host.port for node in cluster.nodes]

    # No WAIT: it would give a replica that is not ready the time to catch up.
    with redis.Redis(host="127.0.0.1", port=primary) as client:
        process = psutil.Process(client.info("server")["process_id"])
        client.set("last", attempt)
        process.kill()

    named = until(
        lambda: {primary_named_by(port) for port in sentinels},
        accept=lambda ports: len(ports) == 1 and primary not in ports,
    )
    [successor] = named
    assert ask(successor, "GET", "last") == str(attempt)
    assert ask(successor, "SET", "next", "1")
