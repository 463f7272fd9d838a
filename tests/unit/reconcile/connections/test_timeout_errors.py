"""A connect timeout becomes a connection error too, also for clients that other libraries patch or replace."""

import pickle
from unittest import mock

import pytest
import redis

from valkey_bootstrap.reconcile.connections.timeout_errors import convert_connect_timeouts

CONNECT_TIMEOUT = "Timeout connecting to server"


class Client(redis.RedisCluster):
    """A subclass without a server, such as a library would put in the place of `redis.RedisCluster`."""

    def __init__(self, error=None):
        self.error = error

    def __del__(self):
        pass

    def execute_command(self, *args, **kwargs):
        if self.error:
            raise self.error
        return args

    def pipeline(self):
        return Pipeline(self.error)


class Pipeline(Client):
    def execute(self):
        return [b"value", self.error]


def converted(client):
    convert_connect_timeouts(client)
    return client


def test_the_error_has_both_classes_and_keeps_its_details():
    original = redis.TimeoutError(CONNECT_TIMEOUT)
    original.connection = "node"
    with pytest.raises(redis.ConnectionError, match=CONNECT_TIMEOUT) as raised:
        converted(Client(original)).get("key")
    copy = pickle.loads(pickle.dumps(raised.value))
    assert isinstance(copy, redis.TimeoutError)
    assert (type(copy), copy.connection) == (raised.type, "node")


def test_an_error_among_the_results_of_a_pipeline_has_both_classes():
    value, error = converted(Client(redis.TimeoutError(CONNECT_TIMEOUT))).pipeline().execute()
    assert value == b"value"
    assert isinstance(error, redis.ConnectionError)
    assert isinstance(error, redis.TimeoutError)


@pytest.mark.parametrize(
    ("kind", "message"), [(redis.TimeoutError, "Timeout reading from socket"), (redis.ResponseError, CONNECT_TIMEOUT)]
)
def test_other_errors_keep_their_class(kind, message):
    with pytest.raises(redis.RedisError) as raised:
        converted(Client(kind(message))).get("key")
    assert raised.type is kind


def test_a_later_patch_of_the_class_takes_effect_until_it_ends():
    client = converted(Client())
    with mock.patch.object(Client, "execute_command", return_value="mocked") as method:
        assert client.execute_command("PING") == "mocked"
    method.assert_called_once_with("PING")
    with mock.patch.object(Client, "execute_command", lambda self, *args: (self, args)):
        assert client.execute_command("PING") == (client, ("PING",))
    assert client.execute_command("PING") == ("PING",)


def test_a_patch_of_the_instance_takes_effect_until_it_ends():
    client = converted(Client(redis.TimeoutError(CONNECT_TIMEOUT)))
    with mock.patch.object(client, "execute_command", autospec=True, return_value="mocked"):
        assert client.get("key") == "mocked"
    with pytest.raises(redis.ConnectionError):
        client.get("key")


def test_a_mock_stays_a_mock():
    client = converted(mock.create_autospec(redis.RedisCluster, instance=True))
    client.execute_command("PING")
    client.execute_command.assert_called_once_with("PING")


def test_a_proxy_is_left_alone():
    class Proxy:
        __slots__ = ("wrapped",)

        def execute_command(self, *args):
            return "traced", self.wrapped.execute_command(*args)

    proxy = Proxy()
    proxy.wrapped = Client()
    assert converted(proxy).execute_command("PING") == ("traced", ("PING",))
