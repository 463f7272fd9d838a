"""Speeds up gossip where a cluster is waiting for it, and slows it down on an overloaded machine."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

import anyio

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.reconcile.config_overrides import ConfigOverride, adjust_setting
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.rules.convergence import HealthReport
from valkey_bootstrap.reconcile.rules.ping_interval import (
    FAST_GOSSIP,
    SLOW_GOSSIP,
    SLOW_SECONDS,
    TIMEOUTS,
    is_overloaded,
    max_concurrent_pingers,
    nodes_awaiting_timeout,
    select_pingers,
)
from valkey_bootstrap.reconcile.rules.temporary_settings import NODE_TIMEOUT, PING_INTERVAL
from valkey_bootstrap.reconcile.rules.views import Views

ROUND_TRIPS_IN_TIMEOUT = 10
"""The minimum for a lowered node timeout, as a multiple of the poll round trip."""


PING_BURST_SECONDS = 0.15
"""How long a node keeps the low ping interval. Its ping timer fires every 0.1 s (`clusterCron`)."""


class PingTuner:
    """Adjusts the ping interval and the node timeout while a cluster forms.

    It lowers them on nodes that others are waiting for, and raises them on all nodes if the machine is overloaded.
    """

    def __init__(self, override: ConfigOverride, clients: Clients, reporter: Reporter) -> None:
        self._override = override
        self._clients = clients
        self._reporter = reporter
        self._timing = override.timing
        self._lowered: set[str] = set()
        self._round_trip = 0.0

    async def adjust(self, views: Views, report: HealthReport, *, after_meet: bool, round_trip: float) -> bool:
        """Adjust the settings after a poll. Return whether nodes sent extra pings, which makes the next poll due.

        A MEET since that poll makes extra pings needless. `round_trip` is the poll's latency in seconds.
        """
        self._round_trip = round_trip
        if self._timing != SLOW_GOSSIP and is_overloaded(report, round_trip):
            await self._slow_down()
        if self._timing != SLOW_GOSSIP or after_meet:
            return False
        await self._lower_timeouts(nodes_awaiting_timeout(views, report))
        names = select_pingers(views, report)
        limiter = anyio.CapacityLimiter(max_concurrent_pingers(len(views)))
        await run_concurrently(partial(self._ping_all_from, name, limiter) for name in names)
        return bool(names)

    async def _ping_all_from(self, name: str, limiter: anyio.CapacityLimiter) -> None:
        async with limiter:
            await self._set_ping_interval(name, FAST_GOSSIP.ping, self._lowest_timeout())
            await anyio.sleep(PING_BURST_SECONDS)
            await self._set_ping_interval(name, SLOW_GOSSIP.ping, SLOW_GOSSIP.timeout)

    async def _set_ping_interval(self, name: str, ping: int, timeout: int) -> None:
        """Set the ping interval of a node.

        Redis 7.0 has no such setting, and pings after half the node timeout. So its node timeout is set instead.
        """
        if self._override.is_overridden(name, PING_INTERVAL):
            await self._set_config([name], PING_INTERVAL, ping)
        elif self._override.is_overridden(name, NODE_TIMEOUT):
            await self._set_config([name], NODE_TIMEOUT, timeout)

    async def _slow_down(self) -> None:
        self._timing = SLOW_GOSSIP
        reason = "some nodes suspect others of having failed"
        if self._round_trip > SLOW_SECONDS:
            reason = f"the servers are overloaded (the last responses took {self._round_trip:.2f} s)"
        self._reporter.emit("note.made", message=f"{reason}: slowing down")
        for key, value in ((NODE_TIMEOUT, SLOW_GOSSIP.timeout), (PING_INTERVAL, SLOW_GOSSIP.ping)):
            await self._set_config(
                [name for name in self._clients.names if self._override.is_overridden(name, key)], key, value
            )

    async def _lower_timeouts(self, waiting: Sequence[str]) -> None:
        """Lower the node timeout on the `nodes_awaiting_timeout`, and raise it again on nodes that no longer wait."""
        names = {name for name in waiting if self._override.is_overridden(name, NODE_TIMEOUT)}
        await self._set_config(self._lowered - names, NODE_TIMEOUT, SLOW_GOSSIP.timeout)
        await self._set_config(names, NODE_TIMEOUT, self._lowest_timeout())
        self._lowered = names

    def _lowest_timeout(self) -> int:
        """Return the lowest node timeout at which nodes do not flag each other as failing at the current latency."""
        needed_ms = min(ROUND_TRIPS_IN_TIMEOUT * 1000 * self._round_trip, SLOW_GOSSIP.timeout)
        return next(timeout for timeout in TIMEOUTS if timeout >= needed_ms)

    async def _set_config(self, names: Iterable[str], key: str, value: int) -> None:
        await adjust_setting(self._override, self._clients, names, key, value)
