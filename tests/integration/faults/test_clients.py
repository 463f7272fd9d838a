"""Clients give up on a killed container early, but their retries outlast the election."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest import mock

import anyio
import pytest
import redis

from tests.support.doc_reader import documented_files, run_suite
from tests.support.engine.containers import image_of
from valkey_bootstrap import blocking
from valkey_bootstrap.runtimes.engine.connection import engine_endpoint

pytestmark = pytest.mark.servers

KEY = "order:1"


def connect_timeout_of(cluster, **options):
    with cluster.client(**options) as client:
        return client.get_connection_kwargs().get("socket_connect_timeout")


@pytest.mark.slow
@pytest.mark.sampled("default")
@pytest.mark.parametrize("node_timeout", [1000, pytest.param(5000, id="default"), 15000])
def test_a_read_outlasts_the_election(containers, node_timeout):
    cluster = blocking.create(**containers.spec(settings={"cluster-node-timeout": node_timeout}))
    with cluster.client() as client, cluster.client() as other_client:
        client.set("order:1", "paid")
        cluster.kill(key="order:1", wait=False)
        assert client.get("order:1") == b"paid"
        # This client still has the old topology. The pipelines of redis-py 5 do not retry after a timeout.
        assert other_client.pipeline().get("order:1").execute() == [b"paid"]


def test_the_connect_timeout_follows_the_settings(containers):
    cluster = blocking.create(**containers.spec(nodes=1, replicas=0))
    assert connect_timeout_of(cluster) == 1
    async_timeout = redis.asyncio.RedisCluster("127.0.0.1").get_connection_kwargs()["socket_connect_timeout"]
    assert cluster.async_client().get_connection_kwargs()["socket_connect_timeout"] == async_timeout
    assert connect_timeout_of(cluster, socket_timeout=9) is None
    assert cluster.connection_kwargs().keys() == {"host", "port"}

    cluster.configure({"cluster-node-timeout": 15000})
    assert connect_timeout_of(cluster) == 3


@pytest.mark.slow
def test_a_dead_shard_raises_a_connection_error_that_is_a_timeout_too(containers):
    cluster = blocking.create(**containers.spec(nodes=2, replicas=0))
    calls = {
        "command": lambda client: client.get(KEY),
        "pipeline": lambda client: client.pipeline().get(KEY).execute(),
    }
    if redis.VERSION >= (6, 2):
        calls["transaction"] = lambda client: client.pipeline(transaction=True).get(KEY).execute()
        calls["watch"] = lambda client: client.transaction(lambda pipeline: pipeline.get(KEY), KEY)
    with ExitStack() as stack, ThreadPoolExecutor(len(calls)) as threads:
        # Each thread has its own client: before redis-py 8.2, a topology refresh closes the others' connections.
        clients = {name: stack.enter_context(cluster.client()) for name in calls}
        subscriber = stack.enter_context(clients["command"].pubsub())
        subscriber.subscribe(KEY)
        assert subscriber.get_message(timeout=30)["type"] == "subscribe"

        cluster.kill(key=KEY, wait=False)
        futures = {name: threads.submit(call, clients[name]) for name, call in calls.items()}
        errors = {name: future.exception() for name, future in futures.items()}
        # It does not retry, so it comes last, when the container's address is certainly gone.
        errors["subscriber"] = threads.submit(subscriber.get_message, timeout=30).exception()

    for name, error in errors.items():
        assert isinstance(error, redis.ConnectionError), name
        # redis-py 5 gets the timeout as a plain connection error.
        assert isinstance(error, redis.TimeoutError) == (redis.VERSION >= (6,)), name


def test_only_clients_with_our_timeout_are_changed(containers):
    cluster = blocking.create(**containers.spec(nodes=1, replicas=0))
    with cluster.client() as client, cluster.client(socket_connect_timeout=1) as untouched:
        assert type(client) is type(untouched) is redis.RedisCluster
        assert "execute_command" in vars(client).keys() - vars(untouched).keys()
    with mock.patch("redis.cluster.RedisCluster") as replacement:
        assert cluster.client() is replacement.return_value


def test_an_async_client_connects_beside_a_busy_event_loop(containers):
    cluster = blocking.create(**containers.spec(nodes=1, replicas=0, tls=True))

    async def block_the_loop():
        # Together these pauses exceed a second within one TLS handshake, but never redis-py's own five seconds.
        for _ in range(10):
            time.sleep(0.3)  # noqa: ASYNC251 - stands for a slow machine
            await anyio.lowlevel.checkpoint()

    async def write():
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(block_the_loop)
            async with cluster.async_client() as client:
                return await client.set(KEY, "paid")

    assert anyio.run(write)


# With local processes, the recipe is among the documented tests of test_examples.py.
@pytest.mark.thorough
@pytest.mark.docker
@pytest.mark.slow
@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("announce", ["fixed-address", "client-address"])
def test_the_recipe_for_an_application_with_containers(reader, announce):
    (reader.directory / "test_it.py").write_text(documented_files("reference/clients.md")["test_own_client.py"])
    (reader.directory / "pyproject.toml").write_text(f'[tool.valkey-bootstrap]\nannounce = "{announce}"\n')
    flags = ("--valkey-image", image_of("valkey-9.1"), "-o", "asyncio_default_fixture_loop_scope=function")
    done = run_suite(reader, reader.directory, *flags, more={"DOCKER_HOST": engine_endpoint()})
    assert "1 passed" in done.stdout, done.stdout + done.stderr
