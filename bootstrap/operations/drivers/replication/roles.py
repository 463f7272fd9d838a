"""Assigns roles to running servers. The caller has recorded the primary."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.launch_with_roles import node_files
from valkey_bootstrap.operations.observe.polling import poll_until
from valkey_bootstrap.operations.security.rewritten_users import keep_rewritten_users
from valkey_bootstrap.planning.addressing import LOOPBACK, Address
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.planning.sentinel_file import PrimaryRecord, primary_address
from valkey_bootstrap.planning.server_config import CONFIG_FILE
from valkey_bootstrap.reconcile.config_overrides import apply_override, immediate_sync_override
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.rules.commands import UNPAUSE, Command
from valkey_bootstrap.reconcile.rules.replication_views import ServerView, server_views
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.reconcile.sentinel_commands import DROP_CLIENTS
from valkey_bootstrap.text import listing

_NO_SERVER = Address(LOOPBACK, 0)

_SYNC_START_SECONDS = 1.0
"""The maximum duration of the config override for a full sync. It only matters until the sync has started."""

REPLICAOF_NOWHERE: Command = ("REPLICAOF", _NO_SERVER.host, str(_NO_SERVER.port))
"""Turns a server into a replica that keeps its keys and accepts no writes."""


async def assign_roles(ctx: ManagedContext, record: PrimaryRecord, views: Views) -> None:
    """Make the recorded server the primary, and all other servers in `views` its replicas."""
    servers = server_views(views)
    override = immediate_sync_override(ctx.plan)
    if override is None or record.primary not in servers or not describe_unlinked_replicas(record.primary, servers):
        await _send_roles(ctx, record, servers, delayed=False)
        return
    clients = ctx.clients.only(servers)
    async with apply_override(override, clients, ctx.reporter):
        await _send_roles(ctx, record, servers, delayed=True)
        views, _ = await poll_until(clients, partial(describe_unlinked_replicas, record.primary), _SYNC_START_SECONDS)
    # After a diskless sync, a primary sends writes only when the replica has acknowledged it.
    await clients.acknowledge(views)


def describe_unlinked_replicas(primary: str, views: Views) -> str:
    """Describe the nodes that are not linked to the primary yet, or return "". Used as a polling condition."""
    linked = {name for name, view in server_views(views).items() if view.follows == primary and view.link == "up"}
    unlinked = [name for name in views if name != primary and name not in linked]
    return f"{listing(unlinked, 3)} not in sync with {primary}" if unlinked else ""


async def _send_roles(
    ctx: ManagedContext, record: PrimaryRecord, servers: Mapping[str, ServerView], *, delayed: bool
) -> None:
    """Send `REPLICAOF`. If `delayed`, replicas may be waiting out a `repl-diskless-sync-delay` that was lifted."""
    primary = servers.get(record.primary)
    needs_promotion = primary is not None and primary.follows is not None
    if needs_promotion:
        # A write pause outlasts the promotion. It would block clients, and the Sentinels' pings.
        await ctx.all_clients.run_checked({record.primary: [("REPLICAOF", "NO", "ONE"), UNPAUSE]}, optional=[UNPAUSE])

    address = primary_address(ctx.plan, record.primary)
    replicaof: Command = ("REPLICAOF", address.host, str(address.port))
    commands: dict[str, list[Command]] = {}
    demoted = []
    for name, server in servers.items():
        if name == record.primary:
            continue
        if server.follows is None:
            ctx.reporter.warn(f"{name} was a second primary: the writes it accepted are lost")
            demoted.append(name)
        elif server.follows == str(_NO_SERVER):
            # It stepped down in a switchover. Its clients may have reconnected, since there was no other primary yet.
            demoted.append(name)
        elif server.follows != record.primary:
            commands[name] = [replicaof]
        elif primary is not None and _is_waiting_to_sync(server, primary, delayed=delayed):
            # Left alone, it would retry only after a second.
            commands[name] = [REPLICAOF_NOWHERE, replicaof]
    for name in demoted:
        dropped_clients = await demote(ctx, name, replicaof)
        if not dropped_clients:
            ctx.reporter.warn(
                f"{name} is now a replica, but its clients are still connected: it rejected `CLIENT KILL`"
            )
    await ctx.all_clients.run_checked(commands)

    changed = [name for name in (*demoted, *commands) if servers[name].follows != record.primary]
    if needs_promotion:
        changed.append(record.primary)
    await run_concurrently(partial(_store_role, ctx, node, record) for node in ctx.plan.servers if node.name in changed)


async def demote(ctx: ManagedContext, name: str, replicaof: Command) -> bool:
    """Make a primary a replica and disconnect its clients in one transaction, as a Sentinel does.

    `REPLICAOF` alone sends blocked clients an `UNBLOCKED` error, which makes a Celery worker exit. It also leaves
    subscribers on a server that publishes no `expired` events.

    Returns:
        Whether the clients were disconnected. The role changes even if the user may not run `CLIENT KILL`.
    """
    # If MULTI is refused, these run individually, so blocked clients must be dropped before the role changes.
    steps = [*DROP_CLIENTS, replicaof]
    *_, results = await ctx.all_clients.run(name, ("MULTI",), *steps, ("EXEC",))
    if isinstance(results, list) and not any(isinstance(result, ServerError) for result in results):
        return True
    # The user lacks a permission, or the server is above `maxmemory`. Clients can reconnect between these commands.
    replies = await ctx.all_clients.run_checked({name: [*steps, *DROP_CLIENTS]}, optional=DROP_CLIENTS)
    return not isinstance(replies[name][-1], ServerError)


def _is_waiting_to_sync(replica: ServerView, primary: ServerView, *, delayed: bool) -> bool:
    if replica.link == "up" or replica.copying:
        return False
    return delayed or replica.port not in primary.attached


async def _store_role(ctx: ManagedContext, node: PlannedNode, record: PrimaryRecord) -> None:
    """Write a server's role to its config file, which is used when Docker itself starts the container."""
    if await keep_rewritten_users(ctx.deployment, [node.name]):
        ctx.secrets = None  # they include the users in the nodes' files
    files = await node_files(ctx, node, record)
    await ctx.deployment.runtime.put(ctx.plan.name, node.name, {CONFIG_FILE: files[CONFIG_FILE]})
