"""Warns before a command runs if the servers' settings would block writes or prevent a failover."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.tuning import read_settings

_MIN_REPLICAS = "min-replicas-to-write"
_NO_FAILOVER = "cluster-replica-no-failover"


def replicas_left(layout: Layout, away: Collection[str], *, in_turn: bool = False) -> int | None:
    """Return the lowest replica count of any affected shard while nodes are `down`, together or one at a time.

    Only shards that own slots and still have a primary count. Return None if there is no such shard.
    """
    counts = []
    for shard in layout.shards:
        missing = len(set(shard.nodes) & set(away))
        if in_turn:
            missing = min(missing, 1)
        if shard.slots and 0 < missing < len(shard.nodes):
            counts.append(len(shard.replicas) - missing)
    return min(counts, default=None)


async def warn_of_refused_writes(replicas: int | None, when: str, clients: Clients, reporter: Reporter) -> None:
    """Warn if a primary with this few replicas refuses writes. `when` describes the period, for the message."""
    if replicas is None:
        return
    values = await _values_of(_MIN_REPLICAS, clients)
    needed = max(map(int, values.values()), default=0)
    if needed > replicas:
        has = plural(replicas, "replica")
        reporter.warn(f"clients cannot write {when}: {_MIN_REPLICAS} is {needed}, and a primary has {has} then")


async def warn_of_no_takeover(replicas: Clients, reporter: Reporter) -> None:
    """Warn if any of these replicas is configured not to fail over when its primary is lost."""
    barred = [name for name, value in (await _values_of(_NO_FAILOVER, replicas)).items() if value == "yes"]
    if barred:
        reporter.warn(f"{listing(barred)} will not take over: {_NO_FAILOVER} is yes")


async def _values_of(setting: str, clients: Clients) -> Mapping[str, str]:
    """Return each node's current value of a setting. Nodes that do not report it are omitted."""
    found, _ = await run_per_node(clients.names, partial(read_settings, clients=clients, keys=[setting]))
    return {name: values[setting] for name, values in found.items() if values}
