"""Polls a cluster again and again, for a screen that stays open. Nothing is changed."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

import anyio

from valkey_bootstrap.concurrency import beside, run_per_node
from valkey_bootstrap.errors import NodeFailed, RuntimeUnavailable
from valkey_bootstrap.operations.observe.status import Status, make_status, with_stopped
from valkey_bootstrap.operations.state.cluster_state import ClusterState, read_state
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.planning.slots import expand
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.nodes import Reply
from valkey_bootstrap.reconcile.probe import refused_writes
from valkey_bootstrap.reconcile.rules.history import History, Incident
from valkey_bootstrap.reconcile.rules.migrations import moves_ranges, read_migrations
from valkey_bootstrap.reconcile.rules.open_slots import openings
from valkey_bootstrap.reconcile.rules.views import NodeView, View, answering_nodes, parse_info

PAUSE_SECONDS = 0.2
LOOKUP_SECONDS = 2.0
"""The time between two looks for nodes that were added or removed, and for a new password."""

RATE_SECONDS = 1.0
"""The time over which commands are counted, and between two tests whether primaries take writes."""

_HOUSEKEEPING = frozenset({"auth", "client", "cluster", "config", "function", "info", "ping", "replconf"})
"""Commands that are not counted, since nodes and this tool send them to an idle cluster, too."""


@dataclass(frozen=True, slots=True)
class Load:
    """What one node has to do. `memory`, its `limit` (0 for none) and a replica's `lag` are in bytes."""

    commands_per_second: float
    memory: int
    limit: int
    keys: int
    lag: int | None


@dataclass(frozen=True, slots=True)
class Sample:
    """A cluster at one moment. `moving`: source and target -> the number of slots that are on their way."""

    status: Status
    versions: frozenset[str]
    loads: Mapping[str, Load]
    moving: Mapping[tuple[str, str], int]
    incidents: Sequence[Incident]


async def watch(find: Callable[[], Awaitable[Deployment]], report: Callable[[Sample], None]) -> NoReturn:
    """Report a sample several times a second. `find` returns the cluster with the nodes that it has now."""
    cluster = await find()
    history = History()
    while True:
        async with cluster.clients() as clients:
            views = {**await with_stopped(cluster, await clients.poll())}
            watcher = _Watcher(cluster, await read_state(cluster), clients, history, views)
            async with beside(watcher.poll_silent), beside(partial(watcher.poll_answering, report)):
                cluster = await watcher.follow_record(find)


@dataclass(slots=True)
class _Watcher:
    """Polls the nodes that answer apart from the others, whose timeouts would stop the screen."""

    cluster: Deployment
    state: ClusterState
    clients: Clients
    history: History
    views: dict[str, View]

    async def follow_record(self, find: Callable[[], Awaitable[Deployment]]) -> Deployment:
        """Keep the state up to date until the cluster has other nodes or another login. Then return it."""
        while True:
            await anyio.sleep(LOOKUP_SECONDS)
            with suppress(NodeFailed, RuntimeUnavailable):
                found = await find()
                if (found.addresses, found.access) != (self.cluster.addresses, self.cluster.access):
                    return found
                self.state = await read_state(found)

    async def poll_silent(self) -> NoReturn:
        while True:
            silent = self.clients.only(self.views.keys() - answering_nodes(self.views).keys())
            self.views |= await with_stopped(self.cluster, await silent.poll())
            await anyio.sleep(2 * PAUSE_SECONDS)

    async def poll_answering(self, report: Callable[[Sample], None]) -> NoReturn:
        counted_at, counts, before = 0.0, dict[str, int](), dict[str, View]()
        rates: dict[str, float] = {}
        refusals: dict[str, str] = {}
        while True:
            began, answering = time.time(), self.clients.only(answering_nodes(self.views))
            self.views |= await answering.poll()
            views, nodes = {**self.views}, answering_nodes(self.views)
            infos, moving = await _read_work(answering.only(nodes), nodes)
            status = make_status(self.cluster, self.state, views, refusals, before)
            if (now := anyio.current_time()) - counted_at >= RATE_SECONDS:
                calls = {name: _calls(info) for name, info in infos.items()}
                rates = {name: max(0, n - counts.get(name, n)) / (now - counted_at) for name, n in calls.items()}
                refusals = await refused_writes(answering, views, self.cluster.watcher)
                # That was one command for each primary.
                counts = {name: n + bool(nodes[name].myself.slots) for name, n in calls.items()}
                counted_at, before = now, views
            self.history.add(began, views, serving=not status.unserved)
            loads = {name: _load(nodes[name], info, rates.get(name, 0), nodes) for name, info in infos.items()}
            versions = frozenset(str(ServerInfo(view.flavor, view.version, "")) for view in nodes.values())
            report(Sample(status, versions, loads, moving, self.history.incidents))
            await anyio.sleep(max(PAUSE_SECONDS, 10 * answering.round_trip))


async def _read_work(
    clients: Clients, nodes: Mapping[str, NodeView]
) -> tuple[dict[str, Mapping[str, str]], Counter[tuple[str, str]]]:
    """Return each node's figures about memory and commands, and the slots that move."""
    commands = ("INFO", "memory", "commandstats"), ("CLUSTER", "GETSLOTMIGRATIONS")

    def ask(name: str) -> Awaitable[Sequence[Reply]]:
        return clients.run(name, *commands[: 1 + moves_ranges(nodes[name].flavor, nodes[name].version)])

    replies, _ = await run_per_node(clients.names, ask)
    names = {view.id: name for name, view in nodes.items()}
    moving = Counter((one.node, names.get(one.other, "?")) for one in openings(nodes) if one.direction == "migrating")
    for name, (_, *jobs) in replies.items():
        for job in read_migrations(jobs[0]) if jobs and isinstance(jobs[0], list) else ():
            if job.source == nodes[name].id and not job.ended:
                moving[name, names.get(job.target, "?")] += len(expand(job.slots))
    return {name: parse_info(str(found[0])) for name, found in replies.items()}, moving


def _calls(info: Mapping[str, str]) -> int:
    """Return how many commands a server has run. It lists them as ``cmdstat_client|list:calls=3,usec=...``."""
    found = (re.match(r"cmdstat_([^|:]+).*?:calls=(\d+)", f"{key}:{value}") for key, value in info.items())
    return sum(int(match[2]) for match in found if match and match[1] not in _HOUSEKEEPING)


def _load(view: NodeView, info: Mapping[str, str], rate: float, nodes: Mapping[str, NodeView]) -> Load:
    lag = next(
        (max(0, other.offset - view.offset) for other in nodes.values() if other.id == view.myself.primary), None
    )
    return Load(rate, int(info.get("used_memory", 0)), int(info.get("maxmemory", 0)), sum(view.keys.values()), lag)
