"""Carries the effects of `CONFIG SET` and `ACL SETUSER` over a restart that the user did not ask for."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.node_settings import settings_without_role
from valkey_bootstrap.reconcile.rules.commands import config_set
from valkey_bootstrap.reconcile.users import read_users, sync_users


@asynccontextmanager
async def keeping_manual_changes(clients: Clients) -> AsyncIterator[None]:
    """Read the settings and users of servers, and restore them after a block that restarts some of them."""
    settings, _ = await run_per_node(clients.names, lambda name: _read_settings(name, clients))
    users = await read_users(clients)
    yield
    for name, before in settings.items():
        after = await _read_settings(name, clients)
        # One command for each setting, since the server refuses a setting together with its alias.
        commands = [config_set({key: value}) for key, value in before.items() if after.get(key, value) != value]
        if commands:
            await clients.run_checked({name: commands})
    for name, node_users in users.items():
        await sync_users(clients.only([name]), node_users)


async def _read_settings(name: str, clients: Clients) -> dict[str, str]:
    [reply] = await clients.read(name, ("CONFIG", "GET", "*"))
    return settings_without_role(reply)
