"""Queries the keyspace statistics of servers. `rules/keyspace_stats.py` parses the replies."""

from __future__ import annotations

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.nodes import ServerError
from valkey_bootstrap.reconcile.rules.keyspace_stats import CENSUS_COMMANDS, NodeStats, read_selected, read_stock


async def take_census(clients: Clients) -> dict[str, NodeStats]:
    """Return the statistics of each node. Nodes that cannot report them are omitted; polling them shows why."""

    async def ask(name: str) -> NodeStats | None:
        info, nodes = await clients.run(name, *CENSUS_COMMANDS)
        if isinstance(info, ServerError):
            return None
        try:
            return read_stock(str(info), None if isinstance(nodes, ServerError) else str(nodes))
        except ValueError:
            return None

    stocks, _ = await run_per_node(clients.names, ask)
    return {name: stock for name, stock in stocks.items() if stock is not None}


async def selected_databases(clients: Clients) -> dict[str, set[int]]:
    """Return node name -> the databases that its clients have selected; empty if the node rejects the query."""

    async def ask(name: str) -> set[int]:
        (reply,) = await clients.read(name, ("CLIENT", "LIST", "TYPE", "normal"))
        return set() if isinstance(reply, ServerError) else read_selected(str(reply))

    selected, _ = await run_per_node(clients.names, ask)
    return selected
