"""Saves a restarted server a second when it rejoins as a replica; see `delays_disk_load`.

It requests its full sync milliseconds after it starts, which is too early for `CONFIG SET`. So it starts with the
config override in its file.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial

from valkey_bootstrap.concurrency import run_per_node, run_shielded
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.observe.polling import poll_until
from valkey_bootstrap.operations.security.protection import server_files
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.server_config import CONFIG_FILE, ConfigLine
from valkey_bootstrap.reconcile.config_overrides import (
    can_speed_up_load,
    managed_override,
    rejoin_settings,
    restore_settings,
)
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.node_settings import read_settings
from valkey_bootstrap.reconcile.rules.slot_claims import SlotClaim, is_owned_elsewhere
from valkey_bootstrap.reconcile.rules.views import PollFailure, View, Views, responding_servers
from valkey_bootstrap.text import listing

_MAX_KEYS = 10_000
"""A larger shard syncs as configured: a second matters less there, and `swapdb` holds the data twice."""

_SYNC_SECONDS = 0.5
"""The maximum duration of the override. It only matters until the sync has started."""


async def select_fast_rejoin(ctx: ManagedContext, claims: Mapping[str, SlotClaim]) -> list[str]:
    """Return the stopped nodes among `claims` whose shard has a running primary with few keys."""
    if not (claims and can_speed_up_load(ctx.plan)):
        return []
    nodes = responding_servers(await ctx.clients.only(ctx.running - ctx.state.lost_nodes).poll())
    small = {name: view for name, view in nodes.items() if view.key_count <= _MAX_KEYS}
    return [name for name, claim in claims.items() if claim.slots and is_owned_elsewhere(claim, small)]


def fast_rejoin_lines(plan: Plan) -> list[ConfigLine]:
    """Return the lines of the override for a configuration file."""
    return list(managed_override(plan, rejoin_settings).temporary.items())


@asynccontextmanager
async def undoing_fast_rejoin(ctx: ManagedContext, names: Collection[str]) -> AsyncIterator[None]:
    """Undo the override after a block that starts these servers with it, even after an error or an interruption."""
    undo = partial(run_shielded, partial(_undo_override, ctx, names))
    try:
        yield
    except BaseException:
        with suppress(BootstrapError):  # the block's own error says more
            await undo()
        raise
    await undo()


async def undo_killed_rejoin(ctx: ManagedContext, running: Clients) -> None:
    """Undo the override on those of these servers that a killed command has started with it."""
    if not can_speed_up_load(ctx.plan):
        return
    temporary = managed_override(ctx.plan, rejoin_settings).temporary
    current, _ = await run_per_node(running.names, lambda name: read_settings(name, running, temporary))
    await _undo_override(ctx, [name for name, settings in current.items() if settings == temporary])


async def _undo_override(ctx: ManagedContext, names: Collection[str]) -> None:
    """Restore the configuration files of these servers, and the settings of those that have started."""
    if not names:
        return
    secrets = await ctx.load_secrets()
    for node in ctx.plan.nodes:
        if node.name in names:
            config = server_files(node, ctx.plan.spec.user, secrets)[CONFIG_FILE]
            await ctx.deployment.runtime.put(ctx.plan.name, node.name, {CONFIG_FILE: config})
    last = await poll_until(ctx.clients.only(names), _describe_unsynced, _SYNC_SECONDS)
    started = [name for name in names if not _is_not_running(last.views.get(name))]
    await restore_settings(managed_override(ctx.plan, rejoin_settings), ctx.clients.only(started), ctx.reporter)


def _is_not_running(view: View | None) -> bool:
    return isinstance(view, PollFailure) and view.code == "unreachable"


def _describe_unsynced(views: Views) -> str:
    synced = [name for name, view in responding_servers(views).items() if view.link == "up"]
    return listing([name for name in views if name not in synced])
