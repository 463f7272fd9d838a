"""Checks a change for data loss: verifies that no shard has become empty, and counts evictions."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Self

import anyio

from valkey_bootstrap.errors import NodeFailed, see_log
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.keyspace_stats import take_census
from valkey_bootstrap.reconcile.rules.keyspace_stats import (
    KeyspaceStats,
    activity,
    emptied_shards,
    evictions,
    leaders,
    may_have_deleted,
)

EVICT_SECONDS = 5.0
"""How long evictions are counted after a change. Clients may keep a server above its limit indefinitely."""

_EVICT_POLL_SECONDS = 0.1


@dataclass(slots=True)
class DataLossCheck:
    """Tracks the nodes' latest keyspace statistics, and their evictions since the change began.

    Args:
        unresponsive: the running nodes that did not respond. They are not queried again, since that takes seconds.
        executed: node name -> the commands that it has run since the change began, and `EXPIRY` if keys expired. This
            is kept across a restart, because a busy client may delete the last key just before it.
        allow_eviction: whether the user accepts that a shard loses all keys to eviction.
    """

    census: KeyspaceStats
    silent: set[str]
    evicted: Counter[str] = field(default_factory=Counter)
    ran: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    allow_eviction: bool = False

    @classmethod
    async def begin(cls, cluster: Deployment, unreachable: Collection[str]) -> Self:
        """Query the nodes of a cluster whose record was just read, except those that a fault has made `unreachable`."""
        running = set(cluster.running_nodes)
        async with cluster.clients() as clients:
            census = await take_census(clients.only(running.difference(unreachable)))
        return cls(census, running.difference(census))

    async def check(self, deployment: Deployment) -> None:
        """Query the nodes again. Raises `NodeFailed` if a shard has lost its keys since the last query.

        Also call this before a server stops, which resets the counters that show that clients have deleted keys.
        """
        before = self.census
        if all(name in before and not before[name].usage.keys for name in deployment.addresses):
            return
        cluster = await deployment.refreshed()
        asked = set(cluster.running_nodes) - self.silent
        async with cluster.clients() as clients:
            after = await _census_after_evictions(clients.only(asked))
            self.census = after
            self.silent |= asked.difference(after)
            self.evicted.update(evictions(before, after))
            for name, commands in activity(before, after).items():
                self.ran[name] |= commands
            for holder, owners in emptied_shards(before, after).items():
                await self._explain_empty_shard(holder, owners, before, clients)

    async def _explain_empty_shard(
        self, holder: str, owners: list[str], before: KeyspaceStats, clients: Clients
    ) -> None:
        """Raise `NodeFailed` unless clients may have deleted the `holder`'s keys, or the user allowed eviction."""
        after = self.census
        keys = before[holder].usage.keys
        if evictions(before, after).keys().isdisjoint(owners):
            writing = await _writing_commands(owners[0], clients, after)
            if not any(may_have_deleted(self.ran[name], writing) for name in (holder, *owners)):
                raise _lost(holder, keys, owners)
        elif not self.allow_eviction:
            raise _all_evicted(holder, keys, owners)

    def warn_of_evictions(self, reporter: Reporter) -> None:
        total = self.evicted.total()
        if total:
            reporter.warn(f"{listing(sorted(self.evicted), 3)} evicted {plural(total, 'key')} to stay below maxmemory")


async def _census_after_evictions(clients: Clients) -> KeyspaceStats:
    """Collect keyspace statistics once evictions have stopped. A server far above its limit evicts incrementally."""
    census = await take_census(clients)
    with anyio.move_on_after(EVICT_SECONDS):
        while any(stock.above_limit for stock in leaders(census).values()):
            await anyio.sleep(_EVICT_POLL_SECONDS)
            earlier, census = census, await take_census(clients)
            if not evictions(earlier, census):
                break
    return census


async def _writing_commands(name: str, clients: Clients, census: KeyspaceStats) -> Collection[str]:
    """Return the write commands. If the node does not list them, assume that any command may write."""
    [reply] = await clients.run(name, ("ACL", "CAT", "write"))
    if isinstance(reply, list):
        return {str(command).lower() for command in reply}
    return census[name].calls.keys()


def _all_evicted(holder: str, keys: int, owners: list[str]) -> NodeFailed:
    return NodeFailed(
        f"the shard of {holder} had {plural(keys, 'key')}, and has evicted all",
        code="keys-lost",
        nodes=dict.fromkeys(owners, "has no key"),
        hint="raise maxmemory, and load the keys again",
    )


def _lost(holder: str, keys: int, owners: list[str]) -> NodeFailed:
    return NodeFailed(
        f"the shard of {holder} had {plural(keys, 'key')} and is empty now, although no client has deleted any",
        code="keys-lost",
        nodes=dict.fromkeys(owners, "has no key"),
        hint=see_log(owners[0]),
    )
