"""Compares the shards that a user specifies (`form --shard`) with the cluster that the servers may already form."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from valkey_bootstrap.planning.layout import Shard
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.slots import SlotRange, count, divide, expand, gaps, union
from valkey_bootstrap.reconcile.rules.topology import primaries_by_replica
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, responding_servers


def with_current_slots(plan: Plan, views: Views) -> Plan:
    """Return the plan with the current slots of its shards, since `form` moves no slots. New shards get none.

    Unowned slots go to the shards without slots, which most likely lost them along with their data. If every shard has
    slots, they go to the shard with the fewest.
    """
    nodes = responding_servers(views)
    current = {shard.primary: _current_slots(shard, nodes) for shard in plan.layout.shards}
    if all(expand(current[shard.primary]) <= expand(shard.slots) for shard in plan.layout.shards):
        return plan
    free = gaps(pair for slots in current.values() for pair in slots)
    recipients = [name for name, slots in current.items() if not slots]
    if not recipients:
        recipients = [min(current, key=lambda name: count(current[name]))]
    for name, slots in zip(recipients, divide(free, len(recipients)), strict=True):
        current[name] = union((*current[name], *slots))
    return replace(plan, nodes=tuple(replace(node, slots=current.get(node.name, ())) for node in plan.nodes))


def _current_slots(shard: Shard, nodes: Mapping[str, NodeView]) -> tuple[SlotRange, ...]:
    """Return the slots that the nodes of a planned shard own, or show as those of their primary."""
    views = [nodes[name] for name in shard.nodes if name in nodes]
    primaries = [view.peers.get(view.primary or view.id) for view in views]
    return union(pair for primary in primaries if primary for pair in primary.slots)


def find_shard_mismatches(plan: Plan, views: Views) -> Iterator[tuple[str, str]]:
    """Find servers that are not in their planned shard, each with a description. Any node may be a shard's primary."""
    nodes = responding_servers(views)
    primaries = primaries_by_replica(nodes)
    for shard in plan.layout.shards:
        present = [name for name in shard.nodes if name in nodes]
        for name in present:
            primary = primaries.get(name, name)
            if primary not in shard.nodes:
                yield name, f"is a replica of {primary}, which is in another shard"
        owners = [name for name in present if nodes[name].slots]
        for name in owners[1:]:
            yield name, f"has slots of its own, but is in the same shard as {owners[0]}"
