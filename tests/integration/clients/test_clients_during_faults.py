"""The clients and snippets that this tool provides keep working when a primary or a Sentinel is lost."""

from contextlib import ExitStack

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

import valkey_bootstrap
from tests.support.clients.libraries import SNIPPETS, run_client, snippet_command
from tests.support.clients.reading_loop import reading
from tests.support.raw_client import ask
from tests.support.waiting import until
from valkey_bootstrap import blocking

LIBRARIES = ("redis-py", "ioredis", "node-redis")

RARE_REFRESHES = {"topology_refresh_min_interval": 3600} if redis.VERSION >= (8, 2) else {}
"""Such a client follows a failover only if the refresh that initialized it does not count."""

BEFORE_THE_KERNEL_GIVES_UP = 30
"""A deadline in seconds. Without a connect timeout, a connection to a killed container fails after about 35."""


def assert_snippets_find_the_successor(cluster, block, libraries, directory):
    with ExitStack() as stack:
        for library in libraries:
            stack.enter_context(reading(library, cluster.snippet(library), directory / library))
        with block(key="key", promote=True) as fault:
            [successor] = fault.successors.values()
            ask(cluster.node(successor).address.port, "SET", "key", "changed")
            until(
                lambda: [library for library in libraries if "changed" not in (directory / library).read_text()],
                accept=lambda waiting: not waiting,
                seconds=BEFORE_THE_KERNEL_GIVES_UP,
            )


@pytest.mark.slow
@pytest.mark.sampled("docker")
@pytest.mark.parametrize("mode", ["cluster", "sentinel"])
def test_every_snippet_finds_the_successor_of_a_killed_primary(rig, mode, tmp_path):
    cluster = blocking.create(**rig.spec())
    libraries = [library for library in SNIPPETS if (library, mode) != ("glide", "sentinel")]
    assert_snippets_find_the_successor(cluster, cluster.killed, libraries, tmp_path)


@pytest.mark.sampled("sentinel")
@pytest.mark.parametrize(("mode", "libraries"), [("cluster", ("redis-py", "ioredis")), ("sentinel", LIBRARIES)])
def test_some_snippets_find_the_successor_of_a_frozen_primary(processes, libraries, tmp_path):
    if redis.Connection().socket_timeout is None:
        # Older versions of redis-py have no read timeout by default.
        libraries = [library for library in libraries if library != "redis-py"]
    cluster = blocking.create(**processes.spec())
    assert_snippets_find_the_successor(cluster, cluster.frozen, libraries, tmp_path)


@pytest.mark.parametrize(
    "options", [RARE_REFRESHES, {"retry": Retry(ConstantBackoff(0.2), 10)}], ids=["first-refresh", "documented"]
)
def test_the_retries_of_a_new_client_outlast_a_promotion(processes, options):
    cluster = blocking.create(**processes.spec(nodes=2, replicas=1))
    with cluster.client(**options) as client:
        client.set("key", "value")
        cluster.kill(promote=True)
        assert client.get("key") == b"value"


async def test_the_retries_of_a_new_async_client_outlast_a_promotion(processes):
    cluster = await valkey_bootstrap.create(**processes.spec(nodes=2, replicas=1))
    async with cluster.client(**RARE_REFRESHES) as client:
        await client.set("key", "value")
        await cluster.kill(promote=True)
        assert await client.get("key") == b"value"


@pytest.mark.sampled("freeze")
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_new_clients_skip_a_lost_sentinel(processes, fault):
    group = blocking.create(**processes.spec(mode="sentinel"))
    getattr(group, fault)("valkey-sentinel0")
    arguments = group.connection_kwargs()
    assert arguments.keys() == {"sentinels", "sentinel_kwargs"}
    assert (arguments["sentinel_kwargs"]["socket_timeout"], arguments["sentinel_kwargs"]["retry"]) == (1, None)
    with group.client() as client:
        assert client.ping()
    for library in LIBRARIES:
        assert run_client(snippet_command(library, group.snippet(library))) == "value\n"


@pytest.mark.parametrize(("mode", "client_class"), [("cluster", redis.RedisCluster), ("standalone", redis.Redis)])
def test_connection_kwargs_avoid_a_lost_first_node(processes, client_class):
    cluster = blocking.create(**processes.spec(nodes=2, replicas=1))
    before = cluster.connection_kwargs()
    for block in (cluster.killed, cluster.frozen):
        with block(promote=True), client_class(**cluster.connection_kwargs()) as client:
            assert client.set("key", "value")
            assert str(cluster.node(1).address.port) in cluster.snippet("ioredis")
    cluster.failover()
    assert cluster.connection_kwargs() == before
    cluster.delete()
    assert cluster.connection_kwargs() == before


@pytest.mark.sampled("ioredis")
@pytest.mark.parametrize("library", ["ioredis", "iovalkey"])
def test_a_failover_during_a_reconnect_does_not_close_the_client(processes, library, tmp_path):
    group = blocking.create(**processes.spec(mode="sentinel", replicas=1))
    output = tmp_path / "output"
    with reading(library, group.snippet(library), output):
        group.freeze("valkey-sentinel0")  # The client is still waiting for it when `+switch-master` arrives.
        group.kill(promote=True)
        ask(group.node(1).address.port, "SET", "key", "changed")
        until(output.read_text, accept=lambda text: "changed" in text)
