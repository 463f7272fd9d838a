"""A test suite that uses every fixture of the plugin. Type checkers check it, and it is never run."""

from __future__ import annotations

from typing import Any, assert_type

import pytest
import redis
import redis.asyncio

import valkey_bootstrap
from valkey_bootstrap import blocking
from valkey_bootstrap.pytest_plugin import ClusterFactory


@pytest.fixture(scope="session")
def valkey_cluster_spec() -> valkey_bootstrap.SpecFields:
    return {"nodes": 6, "replicas": 1}


@pytest.fixture(scope="session")
def valkey_cluster_login() -> str:
    return "secret"


def test_fixtures(
    valkey_cluster: blocking.Cluster,
    valkey_clean_cluster: blocking.Cluster,
    valkey_cluster_client: redis.RedisCluster,
    valkey_cluster_factory: ClusterFactory,
) -> None:
    assert_type(valkey_cluster.connection_kwargs(), dict[str, Any])
    _ = assert_type(valkey_clean_cluster.async_client(), redis.asyncio.RedisCluster)
    valkey_cluster_client.set("key", "value")
    assert_type(valkey_cluster_factory(), blocking.Cluster)
    assert_type(valkey_cluster_factory(valkey_bootstrap.ClusterSpec(), nodes=3, replicas=0), blocking.Cluster)
    assert_type(valkey_cluster_factory(mode="standalone").client(), redis.Redis)
    valkey_cluster_factory(node=3)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue]


def test_the_cluster_of_run(valkey_run_cluster: blocking.Cluster) -> None:
    valkey_run_cluster.reset(from_=["seed.txt"])


def test_the_other_modes(valkey_standalone: blocking.Cluster, valkey_sentinel: blocking.Cluster) -> None:
    valkey_standalone.client().set("key", "value")
    assert_type(valkey_sentinel.primary_name, str | None)


def test_their_clients(valkey_standalone_client: redis.Redis, valkey_sentinel_client: redis.Redis) -> None:
    valkey_standalone_client.set("key", "value")
    valkey_sentinel_client.set("key", "value")
