"""Finds external servers by any of their host names. The cluster itself knows only one address for each."""

from __future__ import annotations

import re
from collections.abc import Iterable

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.text import listing

_ANY_PORT = 0

_INDEX_OR_ID = re.compile("[0-9a-fA-F]*")


async def resolve_host_refs(cluster: Deployment, refs: Iterable[str | int]) -> dict[str | int, str]:
    """Map ``HOST:PORT`` references to node names. ``HOST`` alone is enough if only one node runs there.

    References that `resolve_node` understands are omitted, as are those that match no node.
    """
    if cluster.runtime:
        return {}
    known = {alias for node in cluster.nodes for alias in node.addresses.spellings}
    names = {}
    for ref in refs:
        if ref in known or _INDEX_OR_ID.fullmatch(str(ref)):
            continue
        matches = await _nodes_at(cluster, str(ref))
        if len(matches) > 1:
            raise UsageError(
                f"{ref!r} matches several nodes: {listing(matches)}", code="ambiguous-node", hint="add the port"
            )
        # A seed may point to a different network interface of its server than the one that the cluster uses.
        name = matches[0] if matches else cluster.seeds.get(str(ref))
        if name:
            names[ref] = name
    return names


async def _nodes_at(cluster: Deployment, ref: str) -> list[str]:
    """Return the names of the nodes that ``HOST:PORT`` or ``HOST`` resolves to."""
    from valkey_bootstrap.runtimes.port_probes import lookup_ips

    try:
        address = Address.parse(ref)
    except ValueError:
        address = Address(ref, _ANY_PORT)
    ips = await lookup_ips(address.host)
    return [
        node.name
        for node in cluster.nodes
        if node.addresses.meet.host in ips and address.port in (_ANY_PORT, node.addresses.meet.port)
    ]
