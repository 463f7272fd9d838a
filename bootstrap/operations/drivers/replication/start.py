"""Starts a primary, its replicas and its Sentinels: on creation, and after any stop or crash."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.doctor.aof_repair import aof_repair_command
from valkey_bootstrap.errors import Conflict, NodeFailed
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.convergence import await_links
from valkey_bootstrap.operations.drivers.replication.launch_with_roles import (
    check_target_ports,
    existing_servers,
    launch_nodes,
)
from valkey_bootstrap.operations.drivers.replication.primary_file import (
    StoredPrimaries,
    load_primaries,
    read_shard,
    store_primary,
)
from valkey_bootstrap.operations.drivers.replication.roles import assign_roles
from valkey_bootstrap.operations.drivers.replication.sentinels import (
    kill_sentinels,
    outdated_sentinels,
    require_reachable_host,
    require_sentinel_permissions,
    start_sentinels,
)
from valkey_bootstrap.operations.drivers.replication.unfreeze import unfreeze_servers
from valkey_bootstrap.operations.nodes.binary_compat import check_binary, require_readable_format
from valkey_bootstrap.operations.nodes.file_recovery import (
    back_up_divergent_files,
    start_skipping_corrupt,
    write_empty_data_files,
)
from valkey_bootstrap.operations.nodes.launch import await_listening
from valkey_bootstrap.operations.observe.polling import still_loading
from valkey_bootstrap.planning.sentinel_file import PrimaryRecord
from valkey_bootstrap.planning.subnets import infra_name
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, choose_primary
from valkey_bootstrap.reconcile.rules.replication_views import server_views
from valkey_bootstrap.reconcile.rules.sentinel_state import are_sentinels_stable, unsynced_replicas
from valkey_bootstrap.reconcile.rules.views import Views, loading_servers
from valkey_bootstrap.text import listing, plural


async def start_replication(ctx: ManagedContext, names: Collection[str], *, disposable: bool) -> int:
    """Start or unfreeze the named nodes, and assign roles to all responding servers.

    Args:
        disposable: the keys will be deleted anyway.

    Returns:
        The number of nodes that were started, restarted, unfrozen or assigned a different role.
    """
    cluster = ctx.deployment
    frozen = await cluster.find_frozen_nodes()
    stopped = [node for node in ctx.plan.nodes if node.name in names and node.name not in ctx.running]
    if any(node.sentinel for node in stopped):
        await check_target_ports(ctx, cluster.names, "the Sentinels")
    if not ctx.is_first_start:
        await _check_before_start(ctx, names, frozen)
    await run_concurrently(partial(cluster.runtime.provide, cluster.name, node) for node in stopped)

    # 1. Choose the primary, and record it before any server starts: an empty server creates new files immediately.
    decision = _PrimaryDecision(PrimaryRecord(ctx.plan.primaries[0].name, 1))
    if not ctx.is_first_start:
        decision = await _decide_primary(ctx, names, frozen)
    record = decision.record
    replicas = {*names, *ctx.running}.intersection(cluster.addresses) - {record.primary}
    if replicas:
        await check_target_ports(ctx, [record.primary], "a replica")
    if decision.shard is not None and not disposable:
        await back_up_divergent_files(ctx, {record.primary: decision.shard}, names)
    if decision.shard is not None and decision.needs_storing:
        with ctx.reporter.phase("lead", "Choosing the primary", f"{record.primary} is the primary"):
            if not disposable:
                _warn_of_lost_writes(ctx, decision.shard, record.primary)
            provided = [node.name for node in stopped if not node.sentinel]
            await store_primary(record, cluster, {*existing_servers(ctx), *provided})

    # 2. Resume frozen nodes. A Sentinel is restarted instead, since it would enter TILT mode.
    unfrozen = frozen.intersection(names, ctx.running)
    await kill_sentinels(ctx, unfrozen.intersection(cluster.sentinels))
    ctx.running.difference_update(
        await unfreeze_servers(cluster, unfrozen.intersection(cluster.addresses), record.primary)
    )

    # 3. Start the servers, and attach the replicas to the primary.
    servers = [name for name in cluster.addresses if name in names and name not in ctx.running]
    await _start_servers(ctx, servers, record, disposable=disposable)
    to_poll = ctx.running.intersection(cluster.addresses) - (frozen - unfrozen)
    views = await _poll_loaded(ctx, to_poll)
    wrong_role = [name for name, view in server_views(views).items() if (view.follows or name) != record.primary]
    with ExitStack() as stack:
        if wrong_role:
            stack.enter_context(ctx.reporter.phase("roles", "Changing roles", f"Changed {listing(wrong_role, 3)}"))
        await assign_roles(ctx, record, views)

    # 4. Start the Sentinels last.
    wanted = {*names, *decision.killed_sentinels}
    sentinels = [name for name in cluster.sentinels if name in wanted and name not in ctx.running]
    await _start_monitoring(ctx, sentinels, record, views)
    return len({*servers, *sentinels, *unfrozen, *wrong_role})


async def _check_before_start(ctx: ManagedContext, names: Collection[str], frozen: Collection[str]) -> None:
    cluster = ctx.deployment
    await _require_infra_network(cluster, ctx.running)
    starting = ctx.running.intersection(names).difference(frozen)
    await await_listening(ctx, starting)
    stopped = [name for name in cluster.addresses if name in names and name not in ctx.running]
    if stopped:
        active = ctx.all_clients.only(ctx.running.difference(frozen))
        await check_binary(ctx.plan, stopped, cluster.record, cluster.runtime, active, ctx.reporter)


async def _require_infra_network(cluster: ManagedDeployment, running: Collection[str]) -> None:
    """Raise `NodeFailed` if running nodes were left behind in an earlier network namespace of the infra container."""
    announcement = cluster.record.announcement
    if not running or announcement is None or not announcement.shared_namespace:
        return
    servers = await cluster.runtime.inspect(cluster.name)
    detached = [name for name, server in servers.items() if server.detached]
    if detached:
        raise NodeFailed(
            f"{listing(detached, 3)} lost network access when {infra_name(cluster.name)} was stopped or disconnected",
            code="unreachable",
            hint=f"restart all nodes: {cluster.command('stop')}, then {cluster.command('start')}",
        )


async def _poll_loaded(ctx: ManagedContext, names: Collection[str]) -> Views:
    """Poll the named nodes. Wait for servers that are still loading, since only then do they report their roles."""
    views = await ctx.all_clients.only(names).poll_with_retries()
    loading = loading_servers(views)
    if not loading:
        return views

    with ctx.reporter.phase("load", "Waiting for data to load", "All data is loaded") as phase:
        return {**views, **await ctx.wait_until(loading, still_loading, partial(phase.progress, 0))}


class _PrimaryDecision(NamedTuple):
    """The chosen primary, and the Sentinels that were killed to choose it. `shard` is None for new servers."""

    record: PrimaryRecord
    shard: ShardState | None = None
    needs_storing: bool = False
    killed_sentinels: Collection[str] = ()


async def _decide_primary(ctx: ManagedContext, names: Collection[str], frozen: Collection[str]) -> _PrimaryDecision:
    """Choose the primary. Kill the Sentinels first if they might elect a different one, or have old credentials."""
    cluster = ctx.deployment

    async def observe() -> tuple[StoredPrimaries, ShardState, Views]:
        views = await _poll_loaded(ctx, ctx.running.difference(frozen))
        stored = await load_primaries(cluster)
        return stored, await read_shard(cluster, stored.current.primary, views, ctx.running, names), views

    stored, shard, views = await observe()
    primary = choose_primary(shard)
    _refuse_stale_primary(ctx, shard, primary, names)
    active_sentinels = [name for name in cluster.sentinels if name in ctx.running and name not in frozen]
    if active_sentinels or any(name in names for name in cluster.sentinels):
        starting = [name for name in cluster.addresses if name in names]
        _refuse_unsynced_replicas(ctx, unsynced_replicas(primary, shard, starting), primary)
    joins_sentinel = any(name in names and name not in active_sentinels for name in cluster.sentinels)
    needs_credentials = joins_sentinel and await outdated_sentinels(ctx, active_sentinels)
    if primary == stored.current.primary and not needs_credentials:
        stays_down = primary not in names and primary not in shard.responding
        if stays_down or are_sentinels_stable(primary, views, active_sentinels):
            return _PrimaryDecision(stored.current, shard)

    # Frozen Sentinels that are not in `names` stay frozen. They learn of the higher epoch when they resume.
    await kill_sentinels(ctx, active_sentinels)
    if active_sentinels:
        stored, shard, _ = await observe()
        primary = choose_primary(shard)
    return _PrimaryDecision(stored.next_record(primary), shard, needs_storing=True, killed_sentinels=active_sentinels)


def _refuse_unsynced_replicas(ctx: ManagedContext, replicas: Sequence[str], primary: str) -> None:
    if not replicas:
        return
    raise Conflict(
        f"{primary} does not respond, so the Sentinels would promote {listing(replicas, 3)}, which may be stale",
        code="data-loss",
        hint=f"start all nodes together: {ctx.deployment.command('start')}; or leave all Sentinels stopped",
    )


def _refuse_stale_primary(ctx: ManagedContext, shard: ShardState, primary: str, starting: Collection[str]) -> None:
    """Raise `Conflict` if the last primary would start without the stopped replica that has newer data."""
    last = shard.last_primary
    if last in starting and primary not in {*starting, *ctx.running} and shard.files_of(last).usable:
        raise Conflict(
            f"{primary} may have the last copy of the keys of {last}, but does not respond",
            code="data-loss",
            hint=f"start all servers together: {ctx.deployment.command('start')}",
        )


def _warn_of_lost_writes(ctx: ManagedContext, shard: ShardState, primary: str) -> None:
    last = shard.last_primary
    if last in ctx.running:
        return
    has_files = shard.files_of(last).usable
    if primary != last:
        kind = "AOF" if shard.aof_enabled else "snapshot"
        reason = f"whose {kind} may be missing writes" if has_files else "which has no data files"
        ctx.reporter.warn(f"{primary} takes over from {last}, {reason}")
    elif shard.aof_enabled and not has_files and not ctx.deployment.record.blank:
        ctx.reporter.warn(
            f"the data files of {last} were deleted or emptied, and no other server has any: the keys are lost"
        )


async def _start_servers(ctx: ManagedContext, names: Sequence[str], record: PrimaryRecord, *, disposable: bool) -> None:
    if not names:
        return
    servers = plural(len(names), "container" if ctx.plan.network else "server")
    with ctx.reporter.phase("start", f"Starting {servers}", f"Started {servers}", total=len(names)) as phase:
        start = partial(launch_nodes, ctx, record=record, phase=phase)
        corrupt = await start_skipping_corrupt(ctx, names, start)
        if not corrupt:
            return
        if not disposable:
            await require_readable_format(ctx.plan, corrupt, ctx.deployment.record, ctx.deployment.runtime)
            if record.primary in corrupt:
                error = corrupt[record.primary]
                error.cli_hint = _corrupt_primary_hint(ctx, record.primary, error.nodes[record.primary])
                raise error
            for name in sorted(corrupt):
                ctx.reporter.warn(f"{name} will resync from the primary: its data files are damaged")
        await write_empty_data_files(ctx, corrupt)
        await start(list(corrupt))


def _corrupt_primary_hint(ctx: ManagedContext, name: str, log: str) -> str:
    record = ctx.deployment.record
    hint = f"discard all keys: `valkey-bootstrap reset {record.name}`"
    for replica in ctx.plan.servers:
        if replica.name != name and replica.name in ctx.running:
            hint = f"promote a replica: `valkey-bootstrap failover {replica.name}`, then start again"
    repair = aof_repair_command(record, name, log)
    if repair:
        return f"repair its files: {repair}; or {hint}"
    return hint


async def _start_monitoring(ctx: ManagedContext, names: Sequence[str], record: PrimaryRecord, views: Views) -> None:
    if not names:
        return
    sentinels = plural(len(names), "Sentinel")
    with ctx.reporter.phase("sentinels", f"Starting {sentinels}", f"Started {sentinels}") as phase:
        on_progress = partial(phase.progress, 0)
        servers = server_views(views)
        if record.primary in servers:
            await require_reachable_host(ctx, record.primary)
            await require_sentinel_permissions(ctx, record.primary)
            # A Sentinel would promote a replica that has not synced yet.
            await await_links(ctx, record.primary, servers, on_progress)
        await start_sentinels(ctx, names, record, on_progress)
