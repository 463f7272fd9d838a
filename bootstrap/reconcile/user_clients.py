"""Creates redis-py clients for users of servers without cluster mode.

Such a client discovers the current primary whenever it connects, from the Sentinels or else by querying the servers.
The discovery connections are closed immediately, so that closing the client leaves none open.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import redis
import redis.asyncio
import redis.asyncio.sentinel
import redis.sentinel

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.modes import ModeInfo

ASK_SECONDS = 1.0
"""Timeout for a node to report the primary, after which the next node is queried."""

_HostAndPort = tuple[str, int]


class _Sentinels(redis.sentinel.Sentinel):
    def discover_master(self, service_name: str) -> Any:
        try:
            return self.ask(service_name)
        finally:
            for node in self.sentinels:
                node.connection_pool.disconnect()

    def ask(self, service_name: str) -> Any:
        return super().discover_master(service_name)  # type: ignore[no-untyped-call]


class _Servers(_Sentinels):
    def ask(self, service_name: str) -> Any:
        for node in self.sentinels:
            with suppress(redis.ConnectionError, redis.TimeoutError):
                if _leads(node.role()):
                    return _address_of(node)
        raise redis.sentinel.MasterNotFoundError(f"no server of {service_name!r} is a primary")


class _AsyncSentinels(redis.asyncio.sentinel.Sentinel):
    async def discover_master(self, service_name: str) -> Any:
        try:
            return await self.ask(service_name)
        finally:
            for node in self.sentinels:
                await node.connection_pool.disconnect()

    async def ask(self, service_name: str) -> Any:
        return await super().discover_master(service_name)


class _AsyncServers(_AsyncSentinels):
    async def ask(self, service_name: str) -> Any:
        for node in self.sentinels:
            with suppress(redis.ConnectionError, redis.TimeoutError):
                if _leads(await node.role()):
                    return _address_of(node)
        raise redis.asyncio.sentinel.MasterNotFoundError(f"no server of {service_name!r} is a primary")


def _leads(role: Sequence[object]) -> bool:
    return role[0] in (b"master", "master")


def _address_of(node: Any) -> _HostAndPort:
    where = node.connection_pool.connection_kwargs
    return where["host"], where["port"]


def blocking_primary_client(
    name: str, discovery: ModeInfo, contacts: Sequence[Address], options: Mapping[str, Any]
) -> Any:
    """Return a `redis.Redis` for the primary. `options` are those of `connection_kwargs`, and those of the user."""
    if discovery.mode == "standalone" and len(contacts) == 1:
        return redis.Redis(**options)
    finder: Any = _Sentinels if discovery.mode == "sentinel" else _Servers
    return finder(**_finder_options(contacts, options)).master_for(discovery.primary_name or name)


def primary_client(name: str, discovery: ModeInfo, contacts: Sequence[Address], options: Mapping[str, Any]) -> Any:
    """Return a `redis.asyncio.Redis` for the primary; see `blocking_primary_client`."""
    quiet = {}
    if "driver_info" in inspect.signature(redis.asyncio.Redis.__init__).parameters:
        # Otherwise these versions of redis-py read their own version from disk, which blocks the event loop.
        quiet = {"driver_info": None}
    if discovery.mode == "standalone" and len(contacts) == 1:
        return redis.asyncio.Redis(**{**quiet, **options})
    finder: Any = _AsyncSentinels if discovery.mode == "sentinel" else _AsyncServers
    arguments = _finder_options(contacts, {**quiet, **options})
    arguments["sentinel_kwargs"] |= quiet
    return finder(**arguments).master_for(discovery.primary_name or name)


def _finder_options(contacts: Sequence[Address], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments for redis-py's `Sentinel`. Without Sentinels, discovery uses the servers' credentials."""
    arguments = {key: value for key, value in options.items() if key not in ("host", "port")}
    login = {key: value for key, value in arguments.items() if key.startswith(("ssl", "username", "password"))}
    patience = {"socket_timeout": ASK_SECONDS, "socket_connect_timeout": ASK_SECONDS, "retry": None}
    arguments["sentinel_kwargs"] = {**patience, **arguments.get("sentinel_kwargs", login)}
    arguments.setdefault("sentinels", [(each.host, each.port) for each in contacts])
    return arguments
