"""Which cluster clients get a connect timeout, and how long it is."""

import inspect

import pytest
import redis.asyncio

from valkey_bootstrap.planning.addressing import Announcement
from valkey_bootstrap.reconcile.rules.connect_timeout import MAX_SECONDS, RETRIES, connect_timeout


def timeout_of(strategy="fixed-address", **arguments):
    defaults = {"node_timeout": "5000", "client_options": ["host", "ssl"]}
    return connect_timeout(Announcement(strategy, "") if strategy else None, **defaults | arguments)


@pytest.mark.parametrize(
    ("node_timeout", "seconds"),
    [("0", 1), ("1000", 1), ("5000", 1), ("15000", 3), ("60000", 5), ('"5000"', None)],
)
def test_it_grows_with_the_node_timeout(node_timeout, seconds):
    assert timeout_of(node_timeout=node_timeout) == seconds


@pytest.mark.parametrize("strategy", [None, "gateway", "host-name", "client-address"])
def test_ports_that_refuse_connections_need_none(strategy):
    assert timeout_of(strategy) is None


@pytest.mark.parametrize(
    "option",
    ["socket_timeout", "socket_connect_timeout", "retry", "cluster_error_retry_attempts", "address_remap"],
)
def test_the_options_of_the_caller_win(option):
    assert timeout_of(client_options=["host", option]) is None


def test_the_installed_redis_py_has_the_assumed_defaults():
    parameters = inspect.signature(redis.asyncio.RedisCluster.__init__).parameters
    defaults = (parameters["socket_connect_timeout"].default, parameters["cluster_error_retry_attempts"].default)
    assert defaults == ((MAX_SECONDS, RETRIES) if redis.VERSION[0] >= 8 else (None, 3))
