"""Queries the capabilities of running servers, with `planning/server_versions.py` as the fallback."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.planning.server_versions import supports_atomic_migration
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.rules.views import NodeView

_RDB_VERSION_BYTES = slice(-10, -8)
"""The two bytes before the checksum of any dump payload hold the server's RDB version."""


async def with_rdb_versions(nodes: Mapping[str, NodeView], clients: Clients) -> dict[str, NodeView]:
    """Return the views with the `snapshot_format` of each server."""

    async def query_version(name: str) -> NodeView:
        # Unlike `DUMP`, this needs no key.
        [dump] = await clients.run_raw(name, ("FUNCTION", "DUMP"))
        if not isinstance(dump, bytes):
            return nodes[name]
        return replace(nodes[name], snapshot_format=int.from_bytes(dump[_RDB_VERSION_BYTES], "little"))

    updated, _ = await run_per_node(nodes, query_version)
    return {**nodes, **updated}


async def nodes_with_atomic_migration(nodes: Mapping[str, NodeView], clients: Clients) -> set[str]:
    """Return the nodes that support atomic slot migration (``CLUSTER MIGRATESLOTS``)."""
    replies, _ = await run_per_node(nodes, lambda name: clients.run(name, ("COMMAND", "INFO", "cluster|migrateslots")))

    def is_supported(name: str) -> bool:
        match replies.get(name):
            case [[description]]:
                return description is not None
            case _:
                return supports_atomic_migration(nodes[name].flavor, nodes[name].version)

    return set(filter(is_supported, nodes))
