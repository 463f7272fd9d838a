"""Keeps the cluster bus, which has no password, on loopback while `--bind` opens the data ports.

A server has one `bind` setting for both ports. But `CONFIG SET bind` moves only the data port (`applyBind`, config.c).
So the server starts on loopback, and gets its planned addresses as soon as it responds.
"""

from __future__ import annotations

from collections.abc import Collection

from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.cluster.nodes_conf import read_claims
from valkey_bootstrap.operations.observe.liveness import check_alive
from valkey_bootstrap.operations.security.protection import with_stored_credentials
from valkey_bootstrap.planning.addressing import LOOPBACK
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.planning.server_config import ConfigLine, keeps_bus_on_loopback
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.text import listing


async def loopback_lines(ctx: ManagedContext, node: PlannedNode) -> list[ConfigLine]:
    """Return the lines that override a server's `bind` at startup, unless it already has peers on other machines."""
    if not keeps_bus_on_loopback(ctx.plan.spec):
        return []
    claims = await read_claims(ctx.deployment.runtime, ctx.plan.name, [node.name])
    peers = [peer for claim in claims.values() for peer in claim.peers.values() if "myself" not in peer.flags]
    remote = [str(peer.address) for peer in peers if peer.address.host and not peer.address.loopback]
    if remote:
        ctx.reporter.warn(f"the bus port of {node.name} stays open without a password, for {listing(remote, 3)}")
        return []
    return [("bind", LOOPBACK)]


async def open_data_ports(ctx: ManagedContext, names: Collection[str]) -> None:
    """Give servers that were started on loopback their planned addresses."""
    if not names:
        return
    planned = {node.name: node.setting("bind") for node in ctx.plan.nodes}
    # The caller may be a user who cannot change settings.
    cluster = await with_stored_credentials(ctx.deployment)
    commands = {name: ("CONFIG", "SET", "bind", planned[name]) for name in names}
    async with cluster.clients() as clients:
        replies = await clients.run_checked({name: [commands[name]] for name in names}, optional=[*commands.values()])
    refusals = {name: reply.text for name, [reply] in replies.items() if isinstance(reply, ServerError)}
    if refusals:
        await _fail_to_bind(ctx, refusals)


async def _fail_to_bind(ctx: ManagedContext, refusals: dict[str, str]) -> None:
    plan = ctx.plan
    unbound = {name for name, reason in refusals.items() if "Failed to bind" in reason}
    for name in unbound:
        # At startup, the server would have exited. Its log has the cause.
        await ctx.deployment.runtime.control(plan.name, name, "stop")
    await check_alive(plan, unbound, ctx.deployment.runtime, is_first_start=ctx.is_first_start)
    hint = "allow the admin user to run CONFIG; or open both ports: run `create` with --insecure"
    if not ctx.is_first_start:
        hint += f", then {ctx.deployment.command('restart')}"
    raise NodeFailed(
        f"{listing(list(refusals), 3)} rejected `CONFIG SET bind`, which opens the data port without the bus port",
        code="refused",
        nodes=refusals,
        hint=hint,
    )
