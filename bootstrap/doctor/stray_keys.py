"""Asks primaries for keys in slots of other primaries. No client finds these, and no node reports them by itself."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.planning.slots import expand, gaps
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.rules.convergence import check_converged
from valkey_bootstrap.reconcile.rules.views import NodeView, responding_servers


async def with_stray_keys(clients: Clients, evidence: Evidence) -> Evidence:
    """Add the stray keys of database 0, unless slots move meanwhile, or nodes do not agree who has them."""
    agreement = check_converged(evidence.views)
    if not agreement.only("hidden"):
        return evidence
    nodes = responding_servers(evidence.views)
    asked = [name for name, view in nodes.items() if view.keys and view.myself.role == "primary"]
    results, _ = await run_per_node(asked, lambda name: _stray_keys(name, nodes[name], clients))
    found = {name: slots for name, slots in results.items() if slots}
    if not found:
        return evidence
    afterwards = check_converged(await clients.poll())
    if afterwards.layout != agreement.layout or not afterwards.only("hidden"):
        return evidence
    return replace(evidence, stray_keys=found)


async def _stray_keys(name: str, view: NodeView, clients: Clients) -> dict[int, int]:
    """Return slot -> number of keys. Other slots are only counted if the node's own do not have all its keys."""
    [before] = await clients.run(name, ("DBSIZE",))
    own = await _count(name, expand(view.myself.slots), clients)
    [after] = await clients.run(name, ("DBSIZE",))
    if not (isinstance(before, int) and isinstance(after, int)):
        return {}
    elsewhere = min(before, after) - sum(own.values())
    if elsewhere <= 0:
        return {}
    foreign = await _count(name, expand(gaps(view.myself.slots)), clients)
    # The keys of a range that is on its way to this node are in their slots already, but `DBSIZE` leaves them out.
    if sum(foreign.values()) > elsewhere + abs(after - before):
        return {}
    return foreign


async def _count(name: str, slots: Iterable[int], clients: Clients) -> dict[int, int]:
    """Return the number of keys in those of the slots that have some."""
    ordered = sorted(slots)
    replies = await clients.run(name, *(("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in ordered))
    return {slot: reply for slot, reply in zip(ordered, replies, strict=True) if isinstance(reply, int) and reply}
