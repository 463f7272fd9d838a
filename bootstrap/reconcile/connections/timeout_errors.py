"""Makes a connect timeout a `redis.ConnectionError` too, for the cluster clients that got their timeout from us.

Without that timeout, a dead shard raises a `ConnectionError`, as it does with local processes. Tests rely on it.

The error changes only on its way out of the client, because redis-py's retry loops compare exact types. The methods are
replaced on each instance: a subclass would break with libraries that replace `redis.RedisCluster`, or compare its type.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from types import MethodType
from typing import Any

import redis

_CONNECT_TIMEOUT_MESSAGE = "Timeout connecting to server"
"""Only this text tells a connect timeout from a read timeout, which has to keep its class."""

_CLIENT_METHODS = ("execute_command", "monitor", "pipeline", "pubsub")
"""The methods that connect, or return an object that does. Each command's method calls `execute_command`."""

_RESULT_METHODS = {
    "pipeline": ("execute", "watch"),
    "pubsub": ("execute_command", "parse_response", "get_sharded_message", "ssubscribe", "sunsubscribe"),
}
"""A method of the client -> the methods of its result that connect."""


class ConnectTimeoutError(redis.ConnectionError, redis.TimeoutError):
    """A node did not accept a connection in time."""


def convert_connect_timeouts(client: object) -> None:
    """Let a blocking cluster client, its pipelines and its subscribers raise `ConnectTimeoutError`."""
    _wrap_methods(client, _CLIENT_METHODS)


def _wrap_methods(instance: object, names: tuple[str, ...]) -> None:
    # Mocks and proxies stay as they are. They would pass `isinstance`.
    if not any(cls.__module__.startswith("redis.") for cls in type(instance).__mro__):
        return
    for name in names:
        method = getattr(type(instance), name, None)
        if method is not None:
            vars(instance).setdefault(name, MethodType(_converting(name, method), instance))


def _converting(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(self: object, /, *args: Any, **kwargs: Any) -> Any:
        try:
            result = _method_of_class(self, name)(*args, **kwargs)
        except redis.TimeoutError as error:
            _convert_if_connect_timeout(error)
            raise
        if name in _RESULT_METHODS:
            _wrap_methods(result, _RESULT_METHODS[name])
        elif name == "execute" and isinstance(result, list):
            # With `raise_on_error=False`, a pipeline returns its errors.
            for reply in result:
                _convert_if_connect_timeout(reply)
        return result

    return call


def _convert_if_connect_timeout(error: object) -> None:
    if type(error) is redis.TimeoutError and _CONNECT_TIMEOUT_MESSAGE in str(error):
        # Unlike a new exception, this keeps the traceback and the attributes that redis-py has added.
        error.__class__ = ConnectTimeoutError


def _method_of_class(instance: object, name: str) -> Any:
    """Look a method up as Python would without our wrapper, so that a later patch of the class takes effect."""
    attribute = next(vars(cls)[name] for cls in type(instance).__mro__ if name in vars(cls))
    bind = getattr(type(attribute), "__get__", None)
    if bind is None:
        return attribute
    return bind(attribute, instance, type(instance))
