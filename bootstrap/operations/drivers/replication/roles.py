"""Assigns roles to running servers. The caller has recorded the primary."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.node_config import node_files
from valkey_bootstrap.operations.observe.polling import poll_until
from valkey_bootstrap.planning.addressing import LOOPBACK, Address
from valkey_bootstrap.planning.configuration import CONFIG_FILE
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.planning.sentinel_file import PrimaryRecord, primary_address
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.nodes import ServerError
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.replication_views import ServerView, servers_of
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.reconcile.sentinel_commands import DROP_CLIENTS
from valkey_bootstrap.reconcile.tuning import fast_window, sync_window

_NO_SERVER = Address(LOOPBACK, 0)

_SYNC_START_SECONDS = 1.0
"""The maximum duration of the config override for a full sync. It only matters until the sync has started."""

FOLLOW_NO_SERVER: Command = ("REPLICAOF", _NO_SERVER.host, str(_NO_SERVER.port))
"""Turns a server into a replica that keeps its keys and accepts no writes."""


async def give_roles(ctx: ManagedContext, lead: PrimaryRecord, views: Views) -> None:
    """Make the recorded server the primary, and all other servers in `views` its replicas."""
    servers = servers_of(views)
    window = sync_window(ctx.plan)
    if window is None or lead.primary not in servers or not unlinked_replicas(lead.primary, servers):
        await _send_roles(ctx, lead, servers, delayed=False)
        return
    clients = ctx.clients.only(servers)
    async with fast_window(window, clients, ctx.reporter):
        await _send_roles(ctx, lead, servers, delayed=True)
        views, _ = await poll_until(clients, partial(unlinked_replicas, lead.primary), _SYNC_START_SECONDS)
    # After a diskless sync, a primary sends writes only when the replica has acknowledged it.
    await clients.acknowledge(views)


def unlinked_replicas(primary: str, views: Views) -> str:
    """Describe the nodes that are not linked to the primary yet, or return "". Used as a polling condition."""
    linked = {name for name, view in servers_of(views).items() if view.follows == primary and view.link == "up"}
    late = [name for name in views if name != primary and name not in linked]
    return f"{listing(late, 3)} not in sync with {primary}" if late else ""


async def _send_roles(
    ctx: ManagedContext, lead: PrimaryRecord, servers: Mapping[str, ServerView], *, delayed: bool
) -> None:
    """Send `REPLICAOF`. If `delayed`, replicas may be waiting out a `repl-diskless-sync-delay` that was lifted."""
    primary = servers.get(lead.primary)
    promotes = primary is not None and primary.follows is not None
    if promotes:
        await ctx.all_clients.run_checked({lead.primary: [("REPLICAOF", "NO", "ONE")]})

    address = primary_address(ctx.plan, lead.primary)
    follow: Command = ("REPLICAOF", address.host, str(address.port))
    commands: dict[str, list[Command]] = {}
    deposed = []
    for name, server in servers.items():
        if name == lead.primary:
            continue
        if server.follows is None:
            ctx.reporter.warn(f"{name} was a second primary: what clients wrote to it is lost")
            deposed.append(name)
        elif server.follows == str(_NO_SERVER):
            # It stepped down in a switchover. Its clients may have reconnected, since there was no other primary yet.
            deposed.append(name)
        elif server.follows != lead.primary:
            commands[name] = [follow]
        elif primary is not None and _waits_to_sync(server, primary, delayed=delayed):
            # Left alone, it would retry only after a second.
            commands[name] = [FOLLOW_NO_SERVER, follow]
    for name in deposed:
        dropped_clients = await demote(ctx, name, follow)
        if not dropped_clients:
            ctx.reporter.warn(f"{name} is a replica now, but keeps its clients: it refused `CLIENT KILL`")
    await ctx.all_clients.run_checked(commands)

    changed = [name for name in (*deposed, *commands) if servers[name].follows != lead.primary]
    if promotes:
        changed.append(lead.primary)
    await run_concurrently(partial(_store_role, ctx, node, lead) for node in ctx.plan.servers if node.name in changed)


async def demote(ctx: ManagedContext, name: str, follow: Command) -> bool:
    """Make a primary a replica and disconnect its clients in one transaction, as a Sentinel does.

    `REPLICAOF` alone sends blocked clients an `UNBLOCKED` error, which makes a Celery worker exit. It also leaves
    subscribers on a server that publishes no `expired` events.

    Returns:
        Whether the clients were disconnected. The role changes even if the user may not run `CLIENT KILL`.
    """
    # If MULTI is refused, these run individually, so blocked clients must be dropped before the role changes.
    steps = [*DROP_CLIENTS, follow]
    *_, results = await ctx.all_clients.run(name, ("MULTI",), *steps, ("EXEC",))
    if isinstance(results, list) and not any(isinstance(result, ServerError) for result in results):
        return True
    # The user lacks a permission, or the server is above `maxmemory`. Clients can reconnect between these commands.
    replies = await ctx.all_clients.run_checked({name: [*steps, *DROP_CLIENTS]}, optional=DROP_CLIENTS)
    return not isinstance(replies[name][-1], ServerError)


def _waits_to_sync(replica: ServerView, primary: ServerView, *, delayed: bool) -> bool:
    if replica.link == "up" or replica.copying:
        return False
    return delayed or replica.port not in primary.attached


async def _store_role(ctx: ManagedContext, node: PlannedNode, lead: PrimaryRecord) -> None:
    """Write a server's role to its config file, which is used when Docker itself starts the container."""
    files = await node_files(ctx, node, lead)
    await ctx.deployment.runtime.put(ctx.plan.name, node.name, {CONFIG_FILE: files[CONFIG_FILE]})
