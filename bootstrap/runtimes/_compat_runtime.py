"""Keeps runtime objects working that applications wrote for the `Runtime` interface of a099fa3."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import Any, cast

from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.runtimes.base import Record, Runtime, claim_and_read


def with_later_methods(runtime: Runtime) -> Runtime:
    """Return a runtime that falls back to `_LaterMethods` for the methods that this one lacks."""
    if all(_implements(runtime, name) for name in _LATER_NAMES):
        return runtime
    return cast("Runtime", _LegacyRuntime(runtime))


class _LaterMethods:
    """The methods that `Runtime` gained after a099fa3, with that version's behavior. Every new one needs a default."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime

    def claim_locally(self, name: str) -> AbstractAsyncContextManager[Record | None]:
        return claim_and_read(self._runtime, name)

    async def are_running(self, _name: str, nodes: Collection[str]) -> Mapping[str, bool | None]:
        return dict.fromkeys(nodes, True)  # the server at a node's address is trusted to be that node

    async def port_holders(self, _ports: Collection[int]) -> Mapping[int, str]:
        return {}

    async def probe_config(self, _server: ServerInfo, _node: PlannedNode, _files: Mapping[str, bytes]) -> str | None:
        return None

    async def join_network(self, _record: Record) -> None:
        pass

    async def detach_containers(self, _name: str) -> Sequence[str]:
        return ()

    async def check_names(self, _plan: Plan) -> None:
        pass

    async def require_route(self, _record: Record) -> None:
        pass

    async def store_owner(self, _name: str, _owner: Mapping[str, Any]) -> None:
        pass


_LATER_NAMES = frozenset(name for name in vars(_LaterMethods) if not name.startswith("_"))


class _LegacyRuntime:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime

    async def inventory(self, name: str | None = None) -> Sequence[Record]:
        """Add `Record.paused`, which runtimes before 52357af did not know."""
        return [await self._with_paused(record) for record in await self._runtime.inventory(name)]

    async def _with_paused(self, record: Record) -> Record:
        if record.paused or not record.running:
            return record
        servers = await self._runtime.inspect(record.name)
        return replace(record, paused=frozenset(node for node, server in servers.items() if server.state == "paused"))

    def __getattr__(self, name: str) -> Any:
        if name in _LATER_NAMES and not _implements(self._runtime, name):
            return getattr(_LaterMethods(cast("Runtime", self)), name)
        return getattr(self._runtime, name)


def _implements(runtime: Runtime, name: str) -> bool:
    method = getattr(runtime, name, None)
    # An explicit subclass of the protocol inherits its empty methods.
    return method is not None and getattr(method, "__func__", None) is not getattr(Runtime, name)
