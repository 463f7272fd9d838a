"""Accepts external servers that announce another port than the given one, if that port is forwarded to them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.reconcile.clients import open_clients
from valkey_bootstrap.reconcile.nodes import Connect
from valkey_bootstrap.reconcile.rules.admission import Fault, announced_places, leads_elsewhere
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes


async def without_forwarded(
    faults: Sequence[Fault], servers: Iterable[PlannedNode], views: Views, connect: Connect
) -> tuple[Fault, ...]:
    """Return the faults without those of announced ports that work. Each of these ports is asked for its node id."""
    suspects = {fault.node for fault in faults if fault.kind == "port"}
    if not suspects:
        return tuple(faults)
    nodes = answering_nodes(views)
    places = {node: announced_places(node, nodes[node.name]) for node in servers if node.name in suspects}
    async with open_clients(connect, {str(place): place for own in places.values() for place in own}) as clients:
        answers = await clients.poll_patiently()
    wrong = {node.name for node in places if leads_elsewhere(node, nodes[node.name], answers)}
    return tuple(fault for fault in faults if fault.kind != "port" or fault.node in wrong)
