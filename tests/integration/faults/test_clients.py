"""Clients give up on a killed container early, but their retries outlast the election."""

import pytest
import redis

from tests.support.doc_reader import documented_files, run_suite
from tests.support.engine.containers import image_of
from valkey_bootstrap import blocking
from valkey_bootstrap.runtimes.engine.connection import engine_endpoint

pytestmark = pytest.mark.servers

IS_REDIS_PY_8 = redis.VERSION[0] >= 8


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
    assert cluster.async_client().get_connection_kwargs()["socket_connect_timeout"] == (1 if IS_REDIS_PY_8 else None)
    assert connect_timeout_of(cluster, socket_timeout=9) is None
    assert cluster.connection_kwargs().keys() == {"host", "port"}

    cluster.configure({"cluster-node-timeout": 15000})
    assert connect_timeout_of(cluster) == 3


# With local processes, the recipe is among the documented tests of test_examples.py.
@pytest.mark.thorough
@pytest.mark.docker
@pytest.mark.slow
@pytest.mark.usefixtures("engine")
@pytest.mark.parametrize("announce", ["fixed-address", "client-address"])
def test_the_recipe_for_an_application_with_containers(reader, announce):
    (reader.directory / "test_it.py").write_text(documented_files("guides/faults.md")["test_own_client.py"])
    (reader.directory / "pyproject.toml").write_text(f'[tool.valkey-bootstrap]\nannounce = "{announce}"\n')
    flags = ("--valkey-image", image_of("valkey-9.1"), "-o", "asyncio_default_fixture_loop_scope=function")
    done = run_suite(reader, reader.directory, *flags, more={"DOCKER_HOST": engine_endpoint()})
    assert "1 passed" in done.stdout, done.stdout + done.stderr
