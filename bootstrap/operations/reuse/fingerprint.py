"""Computes a digest of everything in a kept cluster that a reset does not restore."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from valkey_bootstrap.concurrency import in_thread, run_per_node
from valkey_bootstrap.operations.reuse.differences import SETTING, Parts
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import Reply
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.views import as_map

if TYPE_CHECKING:
    from valkey_bootstrap.operations.transfer.source_summary import SourceData

_WAITING = re.compile(r" flags=\w*[bP]")
_ROLE_SETTINGS = {"replicaof", "slaveof"}  # a reset restores the roles
_MONITOR_SETTINGS = {
    "name", "quorum", "down-after-milliseconds", "failover-timeout", "parallel-syncs", "notification-script",
    "client-reconfig-script",
}  # fmt: skip
"""The fields of `SENTINEL MASTERS` that are settings. The others are its state."""

_Settings: TypeAlias = list[tuple[str, str]]


class Fingerprint(NamedTuple):
    """The `digest` decides whether a cluster is reused. Its `parts` explain a difference."""

    digest: bytes
    parts: Parts


class _ServerState(NamedTuple):
    settings: _Settings
    users: Reply
    modules: list[str]
    waiting: int

    def list_parts(self) -> Iterator[tuple[str, object]]:
        yield from ((SETTING + key, value) for key, value in self.settings)
        yield from (("users", self.users), ("modules", self.modules), ("waiting", self.waiting))


class _SentinelState(NamedTuple):
    monitors: list[_Settings]
    settings: _Settings
    timers: _Settings
    users: Reply

    def list_parts(self) -> Iterator[tuple[str, object]]:
        for settings in (*self.monitors, self.settings, self.timers):
            yield from ((SETTING + key, value) for key, value in settings)
        yield "users", self.users


async def read_fingerprint(
    key: str, cluster: Deployment, plan: Plan, data: SourceData | None, clients: Clients
) -> Fingerprint | None:
    """Return the fingerprint, or None if a node does not respond. `plan` has the server that a new cluster gets."""

    async def read_node(name: str) -> _ServerState | _SentinelState:
        if name in cluster.sentinels:
            return await _read_sentinel(name, clients)
        return await _read_server(name, clients)

    by_node, errors = await run_per_node(clients.names, read_node)
    if errors:
        return None
    states = dict(sorted(by_node.items()))
    server = (str(plan.server), plan.server.path, plan.server.build)
    module_files = await in_thread(_describe_module_files, plan)
    seed_commands = await in_thread(list, _node_local_lines(data))
    # Any change to this list replaces the clusters that earlier versions have kept.
    values = [
        key,
        server,
        plan.nodes,
        [(name, list(state)) for name, state in states.items()],
        module_files,
        seed_commands,
    ]
    digest = sha256(repr(values).encode(errors="backslashreplace")).hexdigest().encode()

    parts = _merge_parts(states)
    parts["modules"] += module_files
    return Fingerprint(digest, {**parts, "server": server, "nodes": list(states), "seed": seed_commands})


def _merge_parts(states: Mapping[str, _ServerState | _SentinelState]) -> dict[str, list[object]]:
    """Return the values of each part on all nodes."""
    parts: dict[str, list[object]] = defaultdict(list)
    for state in states.values():
        for name, value in state.list_parts():
            parts[name].append(value)
    return parts


async def _read_server(name: str, clients: Clients) -> _ServerState:
    commands = (("CONFIG", "GET", "*"), ("ACL", "LIST"), ("MODULE", "LIST"), ("CLIENT", "LIST"))
    settings, users, modules, connections = await clients.read(name, *commands)
    fixed_settings = [(key, value) for key, value in _sorted_pairs(settings) if key not in _ROLE_SETTINGS]
    waiting = _count_waiting_clients(str(connections))
    return _ServerState(fixed_settings, users, sorted(map(repr, _as_list(modules))), waiting)


def _count_waiting_clients(client_list: str) -> int:
    """Count the blocked and subscribed clients, such as a worker that outlived its test and would take the next job.

    Closing its connection would not help, since it reconnects. A new cluster has other ports.
    """
    return sum(bool(_WAITING.search(line)) for line in client_list.splitlines() if " name=sentinel-" not in line)


async def _read_sentinel(name: str, clients: Clients) -> _SentinelState:
    commands = (("SENTINEL", "MASTERS"), ("SENTINEL", "CONFIG", "GET", "*"), ("SENTINEL", "DEBUG"), ("ACL", "LIST"))
    primaries, settings, timers, users = await clients.read(name, *commands)
    monitors = [
        [(key, value) for key, value in _sorted_pairs(fields) if key in _MONITOR_SETTINGS]
        for fields in _as_list(primaries)
    ]
    return _SentinelState(monitors, _sorted_pairs(settings), _sorted_pairs(timers), users)


def _as_list(reply: Reply) -> list[Reply]:
    """Return the items of a reply. An error has none: the user may lack the permission."""
    return list(reply) if isinstance(reply, list) else []


def _sorted_pairs(reply: Reply) -> _Settings:
    return sorted((key, str(value)) for key, value in as_map(reply).items())


def _describe_module_files(plan: Plan) -> list[object]:
    """Return the size and time of each local module, which a developer may have rebuilt."""
    descriptions: list[object] = []
    if plan.runtime == "process":
        for path, *_arguments in plan.nodes[0].modules:
            with suppress(OSError):
                stat = Path(path).stat()
                descriptions.append((path, stat.st_size, stat.st_mtime_ns))
    return descriptions


def _node_local_lines(data: SourceData | None) -> Iterator[object]:
    """Yield the seed data's commands such as `ACL SETUSER`. If one is removed from the file, its effect remains."""
    if data is None:
        return
    from valkey_bootstrap.operations.transfer.broadcast import NODE_LOCAL_COMMANDS

    for commands in data.scripts:
        if not commands.summary.commands.isdisjoint(NODE_LOCAL_COMMANDS):
            yield from (line.args for line in commands.script.lines() if line.args[0].upper() in NODE_LOCAL_COMMANDS)
