"""Queries the keyspace statistics of servers. `rules/keyspace_stats.py` parses the replies."""

from __future__ import annotations

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.rules.client_list import parse_client_list
from valkey_bootstrap.reconcile.rules.keyspace_stats import STATS_COMMANDS, NodeStats, parse_node_stats


async def fetch_keyspace_stats(clients: Clients) -> dict[str, NodeStats]:
    """Return the statistics of each node. Nodes that cannot report them are omitted; polling them shows why."""

    async def query_node(name: str) -> NodeStats | None:
        info, nodes = await clients.run(name, *STATS_COMMANDS)
        if isinstance(info, ServerError):
            return None
        try:
            return parse_node_stats(str(info), None if isinstance(nodes, ServerError) else str(nodes))
        except ValueError:
            return None

    by_node, _ = await run_per_node(clients.names, query_node)
    return {name: stats for name, stats in by_node.items() if stats is not None}


async def selected_databases(clients: Clients) -> dict[str, set[int]]:
    """Return node name -> the databases that its clients have selected; empty if the node rejects the query."""

    async def query_node(name: str) -> set[int]:
        (reply,) = await clients.read(name, ("CLIENT", "LIST", "TYPE", "normal"))
        return {int(client["db"]) for client in parse_client_list(reply) if "db" in client}

    selected, _ = await run_per_node(clients.names, query_node)
    return selected
