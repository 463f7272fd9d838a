"""Starts, reconfigures, kills and restarts Sentinels, and checks that they can work with the servers."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial

from valkey_bootstrap.concurrency import run_concurrently, run_per_node, run_shielded
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.launch_with_roles import check_target_ports, launch_nodes
from valkey_bootstrap.operations.drivers.replication.primary_file import load_primaries
from valkey_bootstrap.operations.nodes.wait_progress import run_uninterrupted
from valkey_bootstrap.operations.observe.polling import ProgressCallback, poll_until
from valkey_bootstrap.operations.state.lost_address import require_host_address
from valkey_bootstrap.planning.addressing import LOOPBACK
from valkey_bootstrap.planning.modes import SENTINEL_ADMIN
from valkey_bootstrap.planning.sentinel_file import PrimaryRecord, hello_message
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.replication_views import SentinelView, sentinel_views
from valkey_bootstrap.reconcile.rules.sentinel_state import are_sentinels_stable
from valkey_bootstrap.reconcile.rules.users import ALL_PERMISSIONS
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.reconcile.sentinel_commands import HELLO_CHANNEL, MANAGED_SENTINEL_COMMANDS, forbidden_commands
from valkey_bootstrap.runtimes.port_probes import LocalOrigin
from valkey_bootstrap.runtimes.server_state import OUTCOME_PHRASES
from valkey_bootstrap.text import listing

_PROBE_SECONDS = 10.0
"""How long an announced host may take to resolve and to accept a connection."""

STEADY_PERIODS: Command = (
    "SENTINEL", "DEBUG",
    # With the default of 1000, a Sentinel connects to a new primary so late that a short `down-after-milliseconds`
    # triggers another failover. Shorter periods than these two make replica reports look stale, which aborts failovers.
    "ping-period", "300",
    "info-period", "1000",
    # By default, a Sentinel that was stalled for 2 s, as in a sleeping laptop, does nothing for 30 s.
    "tilt-period", "1000",
    # By default, it waits 15 s on a connection attempt to a container that was stopped at the time.
    "min-link-reconnect-period", "1000",
)  # fmt: skip
"""Sets a Sentinel's periods for normal operation, in milliseconds. They do not survive a restart."""

STARTUP_PERIODS: Command = ("SENTINEL", "DEBUG", "ping-period", "20", "min-link-reconnect-period", "1000")
"""Sets the periods of a Sentinel that has just started. The ping period is also the delay between reconnects."""

_SWITCH_PERIODS: Command = ("SENTINEL", "DEBUG", "ping-period", "20", "info-period", "20")
"""Makes a Sentinel connect to a new primary and query it at once, instead of up to a second later."""

_SWITCH_SECONDS = 0.5
"""The maximum duration of `_SWITCH_PERIODS`."""


async def start_sentinels(
    ctx: ManagedContext, names: Collection[str], record: PrimaryRecord, on_progress: ProgressCallback
) -> None:
    """Start Sentinels, and wait until they have heard from their peers and from the servers.

    The replicas should already be in sync, because a Sentinel queries each server only once a second.
    """
    if not names:
        return
    await launch_nodes(ctx, names, record)
    await ctx.all_clients.run_checked({name: [STARTUP_PERIODS] for name in names})
    try:
        await ctx.wait_until(names, partial(_describe_unconnected, names), on_progress)
    finally:
        await set_steady_periods(ctx, names)


async def set_steady_periods(ctx: ManagedContext, names: Collection[str]) -> None:
    """Send `STEADY_PERIODS`. Errors are ignored: the caller's next poll detects an unresponsive Sentinel."""
    await run_shielded(partial(run_per_node, names, lambda name: ctx.all_clients.run(name, STEADY_PERIODS)))


def _describe_unconnected(names: Collection[str], views: Views) -> str:
    sentinels = sentinel_views(views)
    for name in names:
        if name not in sentinels:
            return f"{name} does not respond"
        for peer in sentinels[name].others.values():
            if peer.name in names and (peer.faults or peer.ping_age > 0):
                return f"{name} cannot reach {peer.name} at {peer.address}"
    return ""


async def announce_primary(ctx: ManagedContext, sentinels: Mapping[str, SentinelView], record: PrimaryRecord) -> None:
    """Tell running Sentinels of a new primary, as the winner of an election does. They publish `+switch-master`.

    Each gets a hello message in the name of a peer, with a higher config epoch (`sentinelProcessHelloMessage`). That
    also aborts a failover in progress. Errors are ignored: the caller checks the result.
    """
    primary_name = ctx.deployment.discovery.primary_name
    planned = {node.name: node for node in ctx.plan.sentinels}

    async def announce(name: str) -> None:
        sender = next((peer for peer in sentinels[name].others if peer in planned), name)
        commands = [_SWITCH_PERIODS, ("PUBLISH", HELLO_CHANNEL, hello_message(ctx.plan, planned[sender], record))]
        if sender == name:
            # A Sentinel without peers would now count itself twice.
            commands.append(("SENTINEL", "RESET", primary_name))
        await ctx.all_clients.run(name, *commands)

    def describe_unconfirmed(views: Views) -> str:
        return "" if are_sentinels_stable(record.primary, views, sentinels) else f"no report from {record.primary}"

    try:
        await run_per_node(sentinels, announce)
        await poll_until(ctx.all_clients.only({record.primary, *sentinels}), describe_unconfirmed, _SWITCH_SECONDS)
    finally:
        await set_steady_periods(ctx, sentinels)


async def kill_sentinels(ctx: ManagedContext, names: Collection[str]) -> None:
    """Kill Sentinels in order to restart them. Raises an error beforehand if they could not be restarted."""
    if names:
        require_host_address(ctx.deployment)
        await check_target_ports(ctx, ctx.deployment.names, "the Sentinels")
    await run_concurrently(partial(ctx.deployment.runtime.control, ctx.plan.name, name, "kill") for name in names)
    ctx.running.difference_update(names)


async def outdated_sentinels(ctx: ManagedContext, names: Collection[str]) -> list[str]:
    """Return the Sentinels that reject `SENTINEL_ADMIN`. They could not exchange votes with one that starts now.

    They were started with other credentials, for example before a password change that was interrupted.
    """
    logins = ctx.deployment.logins
    protected = [name for name in names if logins[name].user == SENTINEL_ADMIN]
    replies, _ = await run_per_node(protected, lambda name: ctx.all_clients.run(name, ("ACL", "WHOAMI")))
    return [name for name, [user] in replies.items() if user != SENTINEL_ADMIN]


async def restart_sentinels(ctx: ManagedContext) -> None:
    """Restart the Sentinels that are running and not frozen, with the stored credentials."""
    running = ctx.running.intersection(ctx.deployment.sentinels)
    if not running:
        return
    with ctx.reporter.phase("sentinels", "Restarting the Sentinels", "Updated Sentinel credentials") as phase:
        names = running - await ctx.deployment.find_frozen_nodes()
        await ctx.load_secrets()

        async def restart() -> None:
            await kill_sentinels(ctx, names)
            stored = await load_primaries(ctx.deployment)
            await start_sentinels(ctx, names, stored.next_record(stored.current.primary), partial(phase.progress, 0))

        await run_uninterrupted(restart, ctx.reporter, until="the Sentinels are running again")


async def require_reachable_host(ctx: ManagedContext, primary: str) -> None:
    """Raise `UsageError` if the host that local processes announce to other machines is unreachable from this one."""
    address = next(node.addresses.outward for node in ctx.plan.servers if node.name == primary)
    if address is None:
        return
    require_host_address(ctx.deployment)
    probe = await LocalOrigin().dial(address.host, address.port, timeout=_PROBE_SECONDS)
    if probe.outcome == "open":
        return
    hint = "set --announce-host to a name or address that also reaches these servers from here"
    if probe.outcome == "unresolvable":
        hint = f"add the name to /etc/hosts; for a container, use `--add-host {address.host}:{LOOPBACK}`"
    problem = f"{address} {OUTCOME_PHRASES[probe.outcome]}"
    message = f"Sentinels connect to the addresses that they announce, but from here {problem}"
    raise UsageError(message, code="announce-impossible", hint=hint)


async def require_sentinel_permissions(ctx: ManagedContext, server: str) -> None:
    """Raise `UsageError` if a server would deny the Sentinels' commands. They would only report a lost link."""
    user = ctx.plan.spec.user or DEFAULT_USER
    refused = await forbidden_commands(ctx.all_clients, server, user, MANAGED_SENTINEL_COMMANDS)
    if refused:
        commands = listing(list(dict.fromkeys(command[0] for command in refused)))
        raise UsageError(
            f"the Sentinels would not work: on {server}, their user {user} is not allowed to run {commands}",
            code="locks-out",
            hint=f"grant it `{' '.join(ALL_PERMISSIONS)}` in the file passed to --acl-file",
        )
