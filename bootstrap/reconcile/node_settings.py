"""Reads the settings and the run IDs of running servers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.planning.settings import normalize_settings
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import Reply, ServerError, Unreachable
from valkey_bootstrap.reconcile.rules.views import as_map, parse_info

SettingsByNode = Mapping[str, Mapping[str, str]]

_ROLE_SETTINGS = frozenset({"replicaof", "slaveof"})
"""The settings that change with a node's role."""


def immediate_sync_settings(configured: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that make servers without cluster mode sync immediately, as they do by default.

    Users may pass a configuration file with the servers' own defaults.
    """
    settings = normalize_settings(configured)
    temporary = {}
    if settings.get("repl-diskless-sync") == "yes":
        temporary["repl-diskless-sync-delay"] = "0"
    if settings.get("repl-diskless-load") == "disabled":
        temporary["repl-diskless-load"] = "swapdb"
    return temporary


async def read_settings(name: str, clients: Clients, keys: Iterable[str]) -> dict[str, str] | None:
    """Return a node's values for these settings, omitting unknown ones. Return None if it rejects CONFIG.

    Raises `Unreachable` if the node cannot be queried. Being busy with a script counts as a timeout (``no-answer``).
    """
    replies = await clients.run(name, *(("CONFIG", "GET", key) for key in keys))
    refusals = [str(reply) for reply in replies if isinstance(reply, ServerError)]
    if any(message.startswith("BUSY") for message in refusals):
        raise Unreachable(f"{name} responds with {refusals[0]}", code="no-answer")
    if refusals:
        return None
    # The reply for an unknown setting is an empty list.
    return {reply[0]: reply[1] for reply in replies if reply}


async def read_settings_per_node(clients: Clients, keys: Collection[str]) -> SettingsByNode:
    """Run `read_settings` on each node. Nodes that report none of the settings are omitted."""
    by_node, _ = await run_per_node(clients.names, lambda name: read_settings(name, clients, keys))
    return {name: values for name, values in by_node.items() if values}


def settings_without_role(reply: Reply) -> dict[str, str]:
    """Return the settings in a reply to `CONFIG GET`, except the server's role. An error has none."""
    return {key: str(value) for key, value in as_map(reply).items() if key not in _ROLE_SETTINGS}


async def fetch_run_ids(clients: Clients) -> dict[str, str]:
    """Return the `run_id` of each responding node. It changes on every server start."""
    results, _ = await run_per_node(clients.names, lambda name: clients.run(name, ("INFO", "server")))
    ids = {name: parse_info(str(reply)).get("run_id", "") for name, (reply,) in results.items()}
    return {name: run_id for name, run_id in ids.items() if run_id}
