"""Queries primaries for keys in slots that they do not own. Clients cannot see such keys, and no node reports them."""

from __future__ import annotations

from dataclasses import replace

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.planning.slots import expand, gaps
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.probe import count_keys_in_slots
from valkey_bootstrap.reconcile.rules.convergence import check_converged
from valkey_bootstrap.reconcile.rules.views import NodeView, responding_servers


async def with_stray_keys(clients: Clients, evidence: Evidence) -> Evidence:
    """Add the stray keys of database 0, unless slots migrate during the check or the nodes disagree on ownership."""
    report = check_converged(evidence.views)
    if not report.has_only("hidden"):
        return evidence
    nodes = responding_servers(evidence.views)
    primaries = [name for name, view in nodes.items() if view.keys and view.role == "primary"]
    results, _ = await run_per_node(primaries, lambda name: _count_stray_keys(name, nodes[name], clients))
    stray_keys = {name: slots for name, slots in results.items() if slots}
    if not stray_keys:
        return evidence
    report_after = check_converged(await clients.poll())
    if report_after.layout != report.layout or not report_after.has_only("hidden"):
        return evidence
    return replace(evidence, stray_keys=stray_keys)


async def _count_stray_keys(name: str, view: NodeView, clients: Clients) -> dict[int, int]:
    """Return slot -> key count. Foreign slots are counted only if the node's own do not account for all its keys."""
    [before] = await clients.run(name, ("DBSIZE",))
    own = await count_keys_in_slots(name, expand(view.slots), clients)
    [after] = await clients.run(name, ("DBSIZE",))
    if not (isinstance(before, int) and isinstance(after, int)):
        return {}
    unaccounted = min(before, after) - sum(own.values())
    if unaccounted <= 0:
        return {}
    foreign = await count_keys_in_slots(name, expand(gaps(view.slots)), clients)
    # Keys of a range that this node is importing already show up in their slots, but `DBSIZE` excludes them.
    if sum(foreign.values()) > unaccounted + abs(after - before):
        return {}
    return foreign
