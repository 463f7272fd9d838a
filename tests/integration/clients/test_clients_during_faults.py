"""The clients and snippets that this tool provides keep working when a primary or a Sentinel is lost."""

import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

import valkey_bootstrap
from tests.support.clients.libraries import CLIENTS, run_client, snippet_command
from tests.support.raw_client import ask
from tests.support.waiting import until
from valkey_bootstrap import blocking

PYTHON_READ = '    print(client.get("key"))'
PYTHON_LOOP = """
    import contextlib, time
    while True:
        with contextlib.suppress(Exception):
            print(client.get("key"), flush=True)
        time.sleep(0.1)
"""
JAVASCRIPT_READ = 'console.log(await client.get("key"));'
JAVASCRIPT_LOOP = 'await new Promise(() => setInterval(() => client.get("key").then(console.log, () => {}), 100));'
LIBRARIES = ("redis-py", "ioredis", "node-redis")


@contextmanager
def reading(cluster, library, output):
    """Run a snippet that keeps printing its key to a file."""
    text = cluster.snippet(library).replace(PYTHON_READ, PYTHON_LOOP).replace(JAVASCRIPT_READ, JAVASCRIPT_LOOP)
    argv = snippet_command(library, text, sys.executable)
    with output.open("w") as file, subprocess.Popen(argv, cwd=CLIENTS, stdout=file) as process:
        try:
            until(lambda: "value" in output.read_text())
            yield
        finally:
            process.kill()


@pytest.mark.sampled("cluster-killed", "sentinel-frozen")
@pytest.mark.parametrize(
    ("mode", "block", "libraries"),
    [
        ("cluster", "killed", LIBRARIES),
        ("cluster", "frozen", ("redis-py", "ioredis")),
        ("sentinel", "killed", LIBRARIES),
        ("sentinel", "frozen", LIBRARIES),
    ],
)
def test_connected_clients_find_the_successor(processes, block, libraries, tmp_path):
    if block == "frozen" and redis.Connection().socket_timeout is None:
        # Older versions of redis-py have no read timeout by default.
        libraries = [library for library in libraries if library != "redis-py"]
    cluster = blocking.create(**processes.spec())
    with ExitStack() as stack:
        for library in libraries:
            stack.enter_context(reading(cluster, library, tmp_path / library))
        with getattr(cluster, block)(key="key", promote=True) as fault:
            [successor] = fault.successors.values()
            ask(cluster.node(successor).address.port, "SET", "key", "changed")
            for library in libraries:
                until((tmp_path / library).read_text, accept=lambda output: "changed" in output)


@pytest.mark.parametrize("options", [{}, {"retry": Retry(ConstantBackoff(0.2), 10)}], ids=["default", "documented"])
def test_the_retries_of_a_new_client_outlast_a_promotion(processes, options):
    """redis-py 8.2 does not refresh its topology in a client's first second."""
    cluster = blocking.create(**processes.spec(nodes=2, replicas=1))
    with cluster.client(**options) as client:
        client.set("key", "value")
        cluster.kill(promote=True)
        assert client.get("key") == b"value"


async def test_the_retries_of_a_new_async_client_outlast_a_promotion(processes):
    cluster = await valkey_bootstrap.create(**processes.spec(nodes=2, replicas=1))
    async with cluster.client() as client:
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
    with reading(group, library, output):
        group.freeze("valkey-sentinel0")  # The client is still waiting for it when `+switch-master` arrives.
        group.kill(promote=True)
        ask(group.node(1).address.port, "SET", "key", "changed")
        until(output.read_text, accept=lambda text: "changed" in text)
