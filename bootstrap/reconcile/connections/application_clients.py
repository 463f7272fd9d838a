"""Creates redis-py clients for applications.

Without cluster mode, a client discovers the current primary whenever it connects, from the Sentinels or else from the
servers. The discovery connections are closed immediately, so that closing the client leaves none open.
"""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import redis
import redis.asyncio
import redis.asyncio.cluster
import redis.asyncio.sentinel
import redis.cluster
import redis.sentinel
from redis.backoff import FullJitterBackoff, NoBackoff
from redis.retry import Retry

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.modes import ModeInfo
from valkey_bootstrap.reconcile.connections.credentials import DISCOVERY_KWARGS
from valkey_bootstrap.reconcile.connections.timeout_errors import convert_connect_timeouts
from valkey_bootstrap.reconcile.rules.connect_timeout import RETRIES

_REDIS_PY_MAJOR = int(redis.VERSION[0])

_HostAndPort = tuple[str, int]


class _AddressMapping:
    """Adds the cluster clients' argument `address_remap` to redis-py's Sentinel classes."""

    def __init__(self, address_remap: Callable[[_HostAndPort], _HostAndPort] | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._address_remap = address_remap

    def map_address(self, address: _HostAndPort) -> _HostAndPort:
        return self._address_remap(address) if self._address_remap else address


class _SentinelFinder(_AddressMapping, redis.sentinel.Sentinel):
    def discover_master(self, service_name: str) -> Any:
        try:
            return self.map_address(self.find_primary(service_name))
        finally:
            for node in self.sentinels:
                node.connection_pool.disconnect()

    def find_primary(self, service_name: str) -> Any:
        return super().discover_master(service_name)


class _RoleFinder(_SentinelFinder):
    def find_primary(self, service_name: str) -> Any:
        for node in self.sentinels:
            with suppress(redis.ConnectionError, redis.TimeoutError):
                if _is_primary(node.role()):
                    return _address_of(node)
        raise redis.sentinel.MasterNotFoundError(f"no primary found for {service_name!r}")


class _AsyncSentinelFinder(_AddressMapping, redis.asyncio.sentinel.Sentinel):
    async def discover_master(self, service_name: str) -> Any:
        try:
            return self.map_address(await self.find_primary(service_name))
        finally:
            for node in self.sentinels:
                await node.connection_pool.disconnect()

    async def find_primary(self, service_name: str) -> Any:
        return await super().discover_master(service_name)


class _AsyncRoleFinder(_AsyncSentinelFinder):
    async def find_primary(self, service_name: str) -> Any:
        for node in self.sentinels:
            with suppress(redis.ConnectionError, redis.TimeoutError):
                if _is_primary(await node.role()):
                    return _address_of(node)
        raise redis.asyncio.sentinel.MasterNotFoundError(f"no primary found for {service_name!r}")


def _is_primary(role: Sequence[object]) -> bool:
    return role[0] in (b"master", "master")


def _address_of(node: Any) -> _HostAndPort:
    kwargs = node.connection_pool.connection_kwargs
    return kwargs["host"], kwargs["port"]


def _connect_timeout_kwargs(seconds: float) -> dict[str, Any]:
    """Return a cluster client's arguments for the result of `connect_timeout`, with the retries that it assumes."""
    kwargs: dict[str, Any] = {"socket_connect_timeout": seconds}
    if _REDIS_PY_MAJOR == 5:
        kwargs["cluster_error_retry_attempts"] = RETRIES
        kwargs["retry"] = _TimeoutAsConnectionError(NoBackoff(), 0)
    elif _REDIS_PY_MAJOR < 8:
        # Only transactions use the backoff. With their default one, these retries would take a minute.
        kwargs["retry"] = Retry(FullJitterBackoff(cap=1, base=0.01), RETRIES)
    return kwargs


class _TimeoutAsConnectionError(Retry):
    """Lets the pipelines of redis-py 5 follow a failover: they retry after a connection error, but not a timeout."""

    def call_with_retry(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().call_with_retry(*args, **kwargs)
        except TimeoutError as error:
            # Both are Python's exceptions, which redis-py then converts to its own.
            raise ConnectionError("timed out") from error


def cluster_client(addresses: Iterable[Address], **options: Any) -> redis.asyncio.cluster.RedisCluster:
    client_class = redis.asyncio.cluster.RedisCluster
    nodes = [redis.asyncio.cluster.ClusterNode(seed.host, seed.port) for seed in addresses]
    arguments: dict[str, Any] = {**_async_defaults(client_class), "startup_nodes": nodes, **options}
    client = client_class(**arguments)
    _allow_refresh_under_frozen_clock(client)
    _forget_first_refresh_once_initialized(client)
    return client


def _async_defaults(client_class: type[Any]) -> dict[str, Any]:
    """Keep newer versions of redis-py from reading their own version from disk, which blocks the event loop."""
    return {"driver_info": None} if "driver_info" in inspect.signature(client_class.__init__).parameters else {}


def blocking_cluster_client(
    addresses: Iterable[Address], options: Mapping[str, Any], connect_timeout: float | None
) -> redis.cluster.RedisCluster:
    """Return a `redis.RedisCluster`. `connect_timeout` is ours, and None if the client keeps that of its `options`."""
    nodes = [redis.cluster.ClusterNode(seed.host, seed.port) for seed in addresses]  # type: ignore[no-untyped-call]
    arguments: dict[str, Any] = {"startup_nodes": nodes, **options}
    if connect_timeout is not None:
        arguments |= _connect_timeout_kwargs(connect_timeout)
    client = redis.cluster.RedisCluster(**_with_driver_info(arguments))
    if connect_timeout is not None:
        convert_connect_timeouts(client)
    _allow_refresh_under_frozen_clock(client)
    _forget_first_refresh(client)
    return client


def _forget_first_refresh(client: Any) -> None:
    """Let a new client follow a failover immediately.

    redis-py 8.2 waits a second between two topology refreshes, and counts the one that initializes the client. Later
    ones still wait.
    """
    with suppress(AttributeError):
        if isinstance(client.nodes_manager._last_refresh_at, float):  # noqa: SLF001 - no argument does this
            client.nodes_manager._last_refresh_at = None  # noqa: SLF001


def _forget_first_refresh_once_initialized(client: Any) -> None:
    """An async client is initialized by its first command, or by ``async with``."""

    async def initialize(*args: Any, **kwargs: Any) -> Any:
        result = await type(client).initialize(client, *args, **kwargs)
        if vars(client).pop("initialize", None):
            _forget_first_refresh(client)
        return result

    with suppress(AttributeError):
        if client.nodes_manager._last_refresh_at is None:  # noqa: SLF001 - older versions and mocks stay as they are
            client.initialize = initialize


def _allow_refresh_under_frozen_clock(client: Any) -> None:
    """Let a client follow a failover under freezegun, where redis-py 8.2's second between two refreshes never ends.

    The argument `topology_refresh_min_interval=0` cannot be used. Each refresh makes the first primary the default node
    again, so the constructor would fail while that primary is down.
    """
    if inspect.isbuiltin(time.monotonic):  # noqa: TID251 - the clock that redis-py reads
        return
    with suppress(AttributeError):
        if client.nodes_manager._topology_refresh_min_interval is None:  # noqa: SLF001 - see above
            client.nodes_manager._topology_refresh_min_interval = 0  # noqa: SLF001


def _with_driver_info(options: Mapping[str, Any]) -> dict[str, Any]:
    """Add redis-py's version to a blocking client's options. Otherwise it is read from disk, for each connection."""
    driver_info = getattr(redis, "DriverInfo", None)
    if driver_info is None or options.keys() & {"lib_name", "lib_version"}:
        return dict(options)
    return {"driver_info": driver_info(lib_version=redis.__version__), **options}


def blocking_primary_client(
    name: str, mode_info: ModeInfo, seeds: Sequence[Address], options: Mapping[str, Any]
) -> Any:
    """Return a `redis.Redis` for the primary. `options` are those of `connection_kwargs`, and those of the user."""
    options = _with_driver_info(options)
    if mode_info.mode == "standalone" and len(seeds) == 1:
        return redis.Redis(**options)
    finder: Any = _SentinelFinder if mode_info.mode == "sentinel" else _RoleFinder
    arguments = _finder_options(seeds, options)
    arguments["sentinel_kwargs"] = _with_driver_info(arguments["sentinel_kwargs"])
    return finder(**arguments).master_for(mode_info.primary_name or name)


def primary_client(name: str, mode_info: ModeInfo, seeds: Sequence[Address], options: Mapping[str, Any]) -> Any:
    """Return a `redis.asyncio.Redis` for the primary; see `blocking_primary_client`."""
    defaults = _async_defaults(redis.asyncio.Redis)
    if mode_info.mode == "standalone" and len(seeds) == 1:
        return redis.asyncio.Redis(**{**defaults, **options})
    finder: Any = _AsyncSentinelFinder if mode_info.mode == "sentinel" else _AsyncRoleFinder
    arguments = _finder_options(seeds, {**defaults, **options})
    arguments["sentinel_kwargs"] |= defaults
    return finder(**arguments).master_for(mode_info.primary_name or name)


def _finder_options(seeds: Sequence[Address], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments for redis-py's `Sentinel`. Without Sentinels, discovery uses the servers' credentials."""
    arguments = {key: value for key, value in options.items() if key not in ("host", "port")}
    auth = {key: value for key, value in arguments.items() if key.startswith(("ssl", "username", "password"))}
    arguments["sentinel_kwargs"] = {**DISCOVERY_KWARGS, **arguments.get("sentinel_kwargs", auth)}
    arguments.setdefault("sentinels", [(seed.host, seed.port) for seed in seeds])
    return arguments
