"""Finds external servers by any of their host names. The cluster itself knows each one by a single address."""

from __future__ import annotations

import re
from collections.abc import Iterable

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.deployment import Deployment


async def by_host_names(cluster: Deployment, refs: Iterable[str | int]) -> dict[str | int, str]:
    """Return the node's name for each reference that leads to it as ``HOST:PORT``, or as ``HOST`` if it is alone there.

    References that `resolve_node` understands are left out, and so are those that lead to no node.
    """
    known = {text for node in cluster.nodes for text in node.addresses.spellings}
    found = {}
    for ref in () if cluster.runtime else refs:
        if ref in known or re.fullmatch("[0-9a-fA-F]*", str(ref)):
            continue
        try:
            address = Address.parse(str(ref))
        except ValueError:
            address = Address(str(ref), 0)
        ips = await addresses_of(address.host)
        there = [
            node.name
            for node in cluster.nodes
            if node.addresses.meet.host in ips and address.port in (0, node.addresses.meet.port)
        ]
        if len(there) > 1:
            raise UsageError(
                f"{ref!r} fits several nodes: {listing(there)}", code="ambiguous-node", hint="add the port"
            )
        # A seed may lead to another interface of its server than the one that the cluster uses.
        if name := there[0] if there else cluster.seeds.get(str(ref)):
            found[ref] = name
    return found


async def addresses_of(host: str) -> list[str]:
    """Return the IP addresses of a host. A name that cannot be resolved has none."""
    from valkey_bootstrap.runtimes.dialling import resolve

    try:
        return await resolve(host)
    except (OSError, UnicodeError):
        return []
