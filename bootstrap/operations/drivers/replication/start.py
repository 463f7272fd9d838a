"""Starts a primary, its replicas and its Sentinels: on creation, and after any stop or crash."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.doctor.aof_repair import file_repair_command
from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.convergence import await_links
from valkey_bootstrap.operations.drivers.replication.node_config import (
    existing_servers,
    launch_nodes,
    refuse_foreign_targets,
)
from valkey_bootstrap.operations.drivers.replication.primary_file import StoredPrimaries, read_shard, recall, remember
from valkey_bootstrap.operations.drivers.replication.roles import give_roles
from valkey_bootstrap.operations.drivers.replication.sentinels import (
    kill_sentinels,
    refuse_missing_permissions,
    refuse_unreachable_host,
    start_sentinels,
)
from valkey_bootstrap.operations.drivers.replication.unfreeze import end_freezes, frozen_nodes
from valkey_bootstrap.operations.nodes.binary_compat import check_program, refuse_intact_files
from valkey_bootstrap.operations.nodes.file_recovery import give_empty_files, keep_endangered_files, start_readable
from valkey_bootstrap.operations.nodes.launch import await_listening
from valkey_bootstrap.operations.observe.polling import still_loading
from valkey_bootstrap.planning.sentinel_file import PrimaryRecord
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, choose_primary
from valkey_bootstrap.reconcile.rules.replication_views import servers_of
from valkey_bootstrap.reconcile.rules.sentinel_state import sentinels_are_calm, unproven_replicas
from valkey_bootstrap.reconcile.rules.views import PollFailure, Views


async def start_replication(ctx: ManagedContext, names: Collection[str], *, disposable: bool) -> int:
    """Start or unfreeze the named nodes, and assign roles to all responding servers.

    Args:
        disposable: the keys will be deleted anyway.

    Returns:
        The number of nodes that were started, restarted, unfrozen or assigned a different role.
    """
    cluster = ctx.deployment
    frozen = await frozen_nodes(cluster)
    idle = [node for node in ctx.plan.nodes if node.name in names and node.name not in ctx.running]
    if any(node.sentinel for node in idle):
        await refuse_foreign_targets(ctx, cluster.names, "the Sentinels")
    if not ctx.fresh:
        await _check_before_start(ctx, names, frozen)
    await run_concurrently(partial(cluster.runtime.provide, cluster.name, node) for node in idle)

    # 1. Choose the primary, and record it before any server starts: an empty server creates new files immediately.
    decision = _Decision(PrimaryRecord(ctx.plan.primaries[0].name, 1))
    if not ctx.fresh:
        decision = await _decide(ctx, names, frozen)
    lead = decision.lead
    replicas = {*names, *ctx.running}.intersection(cluster.addresses) - {lead.primary}
    if replicas:
        await refuse_foreign_targets(ctx, [lead.primary], "a replica")
    if decision.shard is not None and not disposable:
        await keep_endangered_files(ctx, decision.shard, lead.primary, names)
    if decision.shard is not None and decision.needs_note:
        with ctx.reporter.phase("lead", "Choosing the primary", f"{lead.primary} is the primary"):
            if not disposable:
                _warn_of_lost_writes(ctx, decision.shard, lead.primary)
            provided = [node.name for node in idle if not node.sentinel]
            await remember(lead, cluster, {*existing_servers(ctx), *provided})

    # 2. Resume frozen nodes. A Sentinel is restarted instead, since it would enter TILT mode.
    thawed = frozen.intersection(names, ctx.running)
    await kill_sentinels(ctx, thawed.intersection(cluster.sentinels))
    ctx.running.difference_update(await end_freezes(cluster, thawed.intersection(cluster.addresses), lead.primary))

    # 3. Start the servers, and attach the replicas to the primary.
    servers = [name for name in cluster.addresses if name in names and name not in ctx.running]
    await _start_servers(ctx, servers, lead, disposable=disposable)
    asked = ctx.running.intersection(cluster.addresses) - (frozen - thawed)
    views = await _poll_loaded(ctx, asked)
    misplaced = [name for name, view in servers_of(views).items() if (view.follows or name) != lead.primary]
    with ExitStack() as stack:
        if misplaced:
            stack.enter_context(ctx.reporter.phase("roles", "Changing roles", f"Changed {listing(misplaced, 3)}"))
        await give_roles(ctx, lead, views)

    # 4. Start the Sentinels last.
    wanted = {*names, *decision.ended}
    sentinels = [name for name in cluster.sentinels if name in wanted and name not in ctx.running]
    await _start_watching(ctx, sentinels, lead, views)
    return len({*servers, *sentinels, *thawed, *misplaced})


async def _check_before_start(ctx: ManagedContext, names: Collection[str], frozen: Collection[str]) -> None:
    cluster = ctx.deployment
    starting = ctx.running.intersection(names).difference(frozen)
    await await_listening(ctx, starting)
    idle = [name for name in cluster.addresses if name in names and name not in ctx.running]
    if idle:
        awake = ctx.all_clients.only(ctx.running.difference(frozen))
        await check_program(ctx.plan, idle, cluster.record, cluster.runtime, awake, ctx.reporter)


async def _poll_loaded(ctx: ManagedContext, names: Collection[str]) -> Views:
    """Poll the named nodes. Wait for servers that are still loading, since only then do they report their roles."""
    views = await ctx.all_clients.only(names).poll_patiently()
    loading = [name for name, view in views.items() if isinstance(view, PollFailure) and view.loading]
    if not loading:
        return views

    with ctx.reporter.phase("load", "Waiting until all data is loaded", "All data is loaded") as phase:
        return {**views, **await ctx.wait_until(loading, still_loading, partial(phase.progress, 0))}


class _Decision(NamedTuple):
    """The chosen primary, and the Sentinels that were killed to choose it. `shard` is None for new servers."""

    lead: PrimaryRecord
    shard: ShardState | None = None
    needs_note: bool = False
    ended: Collection[str] = ()


async def _decide(ctx: ManagedContext, names: Collection[str], frozen: Collection[str]) -> _Decision:
    """Choose the primary. If the Sentinels might elect a different one concurrently, kill them first."""
    cluster = ctx.deployment

    async def look() -> tuple[StoredPrimaries, ShardState, Views]:
        views = await _poll_loaded(ctx, ctx.running.difference(frozen))
        memory = await recall(cluster)
        return memory, await read_shard(cluster, memory.lead.primary, views, ctx.running, names), views

    memory, shard, views = await look()
    primary = choose_primary(shard)
    _refuse_outdated(ctx, shard, primary, names)
    awake_sentinels = [name for name in cluster.sentinels if name in ctx.running and name not in frozen]
    if awake_sentinels or any(name in names for name in cluster.sentinels):
        starting = [name for name in cluster.addresses if name in names]
        _refuse_unproven(ctx, unproven_replicas(primary, shard, starting), primary)
    if primary == memory.lead.primary:
        stays_away = primary not in names and primary not in shard.answering
        if stays_away or sentinels_are_calm(primary, views, awake_sentinels):
            return _Decision(memory.lead, shard)

    # Frozen Sentinels that are not in `names` stay frozen. They learn of the higher epoch when they resume.
    await kill_sentinels(ctx, awake_sentinels)
    if awake_sentinels:
        memory, shard, _ = await look()
        primary = choose_primary(shard)
    return _Decision(memory.next_lead(primary), shard, needs_note=True, ended=awake_sentinels)


def _refuse_unproven(ctx: ManagedContext, replicas: Sequence[str], primary: str) -> None:
    if not replicas:
        return
    raise Conflict(
        f"{primary} does not answer, so the Sentinels would promote {listing(replicas, 3)}, which may lack its writes",
        code="data-loss",
        hint=f"start all nodes together: {ctx.deployment.command('start')}; or leave all Sentinels stopped",
    )


def _refuse_outdated(ctx: ManagedContext, shard: ShardState, primary: str, starting: Collection[str]) -> None:
    """Raise `Conflict` if the last primary would start without the stopped replica that has a newer snapshot."""
    last = shard.last_primary
    if last in starting and primary not in {*starting, *ctx.running} and shard.files_of(last).usable:
        raise Conflict(
            f"{primary} may have the last copy of the keys of {last}, but does not answer",
            code="data-loss",
            hint=f"start all servers together: {ctx.deployment.command('start')}",
        )


def _warn_of_lost_writes(ctx: ManagedContext, shard: ShardState, primary: str) -> None:
    last = shard.last_primary
    if last in ctx.running:
        return
    has_files = shard.files_of(last).usable
    if primary != last:
        reason = "whose snapshot may lack writes" if has_files else "which has no data files"
        ctx.reporter.warn(f"{primary} takes over from {last}, {reason}")
    elif shard.aof_enabled and not has_files and not ctx.deployment.record.blank:
        ctx.reporter.warn(
            f"the data files of {last} were deleted or emptied, and no other server has any: these keys are gone"
        )


async def _start_servers(ctx: ManagedContext, names: Sequence[str], lead: PrimaryRecord, *, disposable: bool) -> None:
    if not names:
        return
    servers = plural(len(names), "container" if ctx.plan.network else "server")
    with ctx.reporter.phase("start", f"Starting {servers}", f"Started {servers}", total=len(names)) as phase:
        start = partial(launch_nodes, ctx, lead=lead, phase=phase)
        corrupt = await start_readable(ctx, names, start)
        if not corrupt:
            return
        if not disposable:
            await refuse_intact_files(ctx.plan, corrupt, ctx.deployment.record, ctx.deployment.runtime)
            if lead.primary in corrupt:
                error = corrupt[lead.primary]
                error.hint = _advice_for_damaged_primary(ctx, lead.primary, error.nodes[lead.primary])
                raise error
            for name in sorted(corrupt):
                ctx.reporter.warn(f"{name} is filled from the primary: its own data files are damaged")
        await give_empty_files(ctx, corrupt)
        await start(list(corrupt))


def _advice_for_damaged_primary(ctx: ManagedContext, name: str, log: str) -> str:
    record = ctx.deployment.record
    advice = f"give up all keys: `valkey-bootstrap reset {record.name}`"
    for replica in ctx.plan.servers:
        if replica.name != name and replica.name in ctx.running:
            advice = f"let a replica take over: `valkey-bootstrap failover {replica.name}`, then start again"
    repair = file_repair_command(record, name, log)
    if repair:
        return f"repair its files: {repair}; or {advice}"
    return advice


async def _start_watching(ctx: ManagedContext, names: Sequence[str], lead: PrimaryRecord, views: Views) -> None:
    if not names:
        return
    sentinels = plural(len(names), "Sentinel")
    with ctx.reporter.phase("sentinels", f"Starting {sentinels}", f"Started {sentinels}") as phase:
        tell = partial(phase.progress, 0)
        servers = servers_of(views)
        if lead.primary in servers:
            await refuse_unreachable_host(ctx, lead.primary)
            await refuse_missing_permissions(ctx, lead.primary)
            # A Sentinel would promote a replica that has not synced yet.
            await await_links(ctx, lead.primary, servers, tell)
        await start_sentinels(ctx, names, lead, tell)
