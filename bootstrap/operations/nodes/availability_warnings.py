"""Warns before a command runs if it would leave clients unable to write, or the cluster unable to fail over."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.failure_domains import FailureDomain, new_outages
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.node_settings import read_settings_per_node
from valkey_bootstrap.text import listing, plural

_MIN_REPLICAS = "min-replicas-to-write"
_NO_FAILOVER = "cluster-replica-no-failover"


def min_remaining_replicas(layout: Layout, down: Collection[str], *, rolling: bool = False) -> int | None:
    """Return the lowest replica count of any affected shard while nodes are `down`, together or one at a time.

    Only shards that own slots and still have a primary count. Return None if there is no such shard.
    """
    counts = []
    for shard in layout.shards:
        missing = len(set(shard.nodes) & set(down))
        if rolling:
            missing = min(missing, 1)
        if shard.slots and 0 < missing < len(shard.nodes):
            counts.append(len(shard.replicas) - missing)
    return min(counts, default=None)


async def warn_of_refused_writes(replicas: int | None, when: str, clients: Clients, reporter: Reporter) -> None:
    """Warn if a primary with this few replicas refuses writes. `when` describes the period, for the message."""
    if replicas is None:
        return
    settings = await read_settings_per_node(clients, [_MIN_REPLICAS])
    needed = max((int(values[_MIN_REPLICAS]) for values in settings.values()), default=0)
    if needed > replicas:
        count = plural(replicas, "replica")
        reporter.warn(f"clients cannot write {when}: {_MIN_REPLICAS} is {needed}, but a primary will have {count}")


async def warn_of_disabled_failover(replicas: Clients, reporter: Reporter) -> None:
    """Warn if any of these replicas is configured not to fail over when its primary is lost."""
    settings = await read_settings_per_node(replicas, [_NO_FAILOVER])
    disabled = [name for name, values in settings.items() if values[_NO_FAILOVER] == "yes"]
    if disabled:
        reporter.warn(f"{listing(disabled)} will not take over: {_NO_FAILOVER} is yes")


def warn_of_new_outages(
    before: Layout, after: Layout, domains: Mapping[str, FailureDomain], reporter: Reporter
) -> None:
    """Warn if a cluster that survives the loss of any host or zone no longer would."""
    for outage in new_outages(before, after, domains):
        reporter.warn(f"after this change, {outage.as_warning()}")
