"""Warns before a command begins if the servers' settings keep it from doing what it usually does."""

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
    """Return the fewest replicas that a shard keeps while some nodes are away, all at once or one after the other.

    The result is None if no shard with slots is concerned that still has a primary then.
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
    """Warn if a primary with so few replicas refuses writes. `when` says when it has them."""
    if replicas is None:
        return
    values = await _values_of(_MIN_REPLICAS, clients)
    needed = max(map(int, values.values()), default=0)
    if needed > replicas:
        has = plural(replicas, "replica")
        reporter.warn(f"clients cannot write {when}: {_MIN_REPLICAS} is {needed}, and a primary has {has} then")


async def warn_of_no_takeover(replicas: Clients, reporter: Reporter) -> None:
    """Warn if some of these replicas may not take over when their primary is lost."""
    barred = [name for name, value in (await _values_of(_NO_FAILOVER, replicas)).items() if value == "yes"]
    if barred:
        reporter.warn(f"{listing(barred)} will not take over: {_NO_FAILOVER} is yes")


async def _values_of(setting: str, clients: Clients) -> Mapping[str, str]:
    """Return node name -> its present value. Nodes that do not tell it are left out."""
    found, _ = await run_per_node(clients.names, partial(read_settings, clients=clients, keys=[setting]))
    return {name: values[setting] for name, values in found.items() if values}
