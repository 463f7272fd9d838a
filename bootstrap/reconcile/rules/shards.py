"""Compares the shards that a user names (`form --shard`) with the cluster that the servers may form already."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.slots import expand, gaps, union
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes


def with_present_slots(plan: Plan, views: Views) -> Plan:
    """Return the plan with the slots that its shards have now, since `form` moves none. New shards get none.

    Slots without an owner go to the first shard that has none: most likely it has lost them with its data.
    """
    shown = {name: view.peers.get(view.myself.primary or view.id) for name, view in answering_nodes(views).items()}
    present = {
        shard.primary: union(pair for name in shard.nodes if (leader := shown.get(name)) for pair in leader.slots)
        for shard in plan.layout.shards
    }
    if all(expand(present[shard.primary]) <= expand(shard.slots) for shard in plan.layout.shards):
        return plan
    if bare := next((name for name, slots in present.items() if not slots), None):
        present[bare] = gaps(union(pair for slots in present.values() for pair in slots))
    return replace(plan, nodes=tuple(replace(node, slots=present.get(node.name, ())) for node in plan.nodes))


def regrouped(plan: Plan, views: Views) -> Iterator[tuple[str, str]]:
    """Find servers that are in other shards than planned, each with a description. Any node of a shard may lead it."""
    nodes = answering_nodes(views)
    names = {view.id: name for name, view in nodes.items()}
    for shard in plan.layout.shards:
        present = [name for name in shard.nodes if name in nodes]
        for name in present:
            if (leader := names.get(nodes[name].myself.primary or "", name)) not in shard.nodes:
                yield name, f"is a replica of {leader}, which is in another --shard"
        owners = [name for name in present if nodes[name].myself.slots]
        yield from ((name, f"has slots of its own, but is in one --shard with {owners[0]}") for name in owners[1:])
