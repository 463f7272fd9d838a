"""Starts the servers of a cluster, in an order in which those that have lost their files empty no others."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import anyio

from valkey_bootstrap.doctor.file_repair import file_repair_command
from valkey_bootstrap.doctor.rules.deaths import UNREADABLE_DATA
from valkey_bootstrap.errors import Conflict, NodeFailed
from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.forming.formation import hide
from valkey_bootstrap.operations.observe.liveness import causes_of_death
from valkey_bootstrap.operations.security.protection import server_files
from valkey_bootstrap.operations.servers.keeping_keys import outrank, read_claims, refuse_deleted_files, without_data
from valkey_bootstrap.operations.servers.launching import await_listening, launch
from valkey_bootstrap.operations.servers.lost_files import restore_identities, without_base
from valkey_bootstrap.operations.servers.programs import check_program, refuse_intact_files
from valkey_bootstrap.operations.servers.taken_ports import find_taken_ports, taken_ports_error
from valkey_bootstrap.planning.configuration import NODES_FILE, empty_data_files, saves_every_write
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.loop import poll_seconds, run_steps
from valkey_bootstrap.reconcile.rules.next_steps import Goal, next_steps, silent_copies, successors
from valkey_bootstrap.reconcile.rules.placeholder import first_nodes_file
from valkey_bootstrap.reconcile.rules.returning import Claim, kept_elsewhere
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes
from valkey_bootstrap.runtimes.base import Record, Runtime

_Launch = Callable[[Sequence[PlannedNode]], Awaitable[None]]

_NODE_ID_BYTES = 20


def first_files(node: PlannedNode) -> dict[str, bytes]:
    """Return the `nodes.conf` with which a new primary is ready at once. A replica gets no file.

    `reconcile.rules.placeholder` explains how this works.
    """
    if node.primary is not None:
        return {}
    node_id = secrets.token_hex(_NODE_ID_BYTES)
    return {NODES_FILE: first_nodes_file(node_id, node.addresses.control, node.addresses.bus_port)}


async def start_nodes(ctx: ManagedContext, *, only: Collection[str] | None = None, disposable: bool = False) -> int:
    """Start the planned servers that do not run, primaries first, and wait until they answer. Return their number.

    Paused servers are resumed. `disposable` says that the data will be deleted anyway, so that none has to be kept.
    """
    plan = ctx.plan
    record = ctx.cluster.record
    runtime = ctx.cluster.runtime
    keep_keys = not (ctx.fresh or disposable)

    def is_chosen(name: str) -> bool:
        return only is None or name in only

    primaries_first = (*plan.primaries, *plan.replicas)
    idle = [node for node in primaries_first if is_chosen(node.name) and node.name not in record.running]
    await ctx.load_secrets([node.name for node in idle])
    if not ctx.fresh:
        await _resume_paused(runtime, plan.name, is_chosen)
        await await_listening(ctx, [name for name in record.running if is_chosen(name)])
    if not disposable:
        await refuse_deleted_files(record, ctx.clients)
    if not idle:
        return 0
    if not ctx.fresh:
        await _refuse_foreign_primaries(plan, runtime, record, [node.name for node in idle])

    # Servers that have lost their data start last, when other nodes have taken over from them.
    starting_first = idle
    damaged: dict[str, str] = {}
    restored: frozenset[str] = frozenset()
    if keep_keys:
        restored = await restore_identities(runtime, record, [node.name for node in idle])
        record = replace(record, empty=record.empty - restored)
        with_files = await _with_data_files(runtime, record, idle)
        damaged = await without_base(runtime, record, [node.name for node in with_files])
        starting_first = [node for node in with_files if node.name not in damaged]
        await _outrank_returning(ctx, runtime, [node.name for node in starting_first], record.running)
    servers = plural(len(idle), "container" if plan.network else "server")
    with ctx.reporter.phase("start", f"Starting {servers}", f"Started {servers}", total=len(idle)) as phase:
        for name in sorted(restored):
            ctx.reporter.warn(f"the {NODES_FILE} of {name} was damaged or gone: it is made anew from another one")
        await check_program(plan, [node.name for node in idle], record, runtime, ctx.clients, ctx.reporter)
        if keep_keys and not saves_every_write(plan.spec.settings):
            starting_first = await _with_latest_writes(ctx, runtime, record, starting_first)
        start = partial(_launch, ctx, phase, disposable=disposable)
        damaged |= await _start_readable(ctx, starting_first, start)
        if damaged:
            await refuse_intact_files(plan, damaged, record, runtime)
        lost = [node for node in idle if node not in starting_first or node.name in damaged]
        if lost:
            await _start_without_data(ctx, lost, start, damaged)
    return len(idle)


async def _refuse_foreign_primaries(plan: Plan, runtime: Runtime, record: Record, starting: Collection[str]) -> None:
    """Raise `PortTaken` if another process has the port from which one of these nodes would replicate."""
    taken = await find_taken_ports(plan, runtime, {node.name for node in plan.nodes} - record.running)
    if not taken:
        return
    claims = await read_claims(runtime, plan.name, starting)
    bus_ports = {node.addresses.bus_port for node in plan.nodes if node.port in taken}
    if any(claim.primary_bus_port in bus_ports for claim in claims.values()):
        raise taken_ports_error(taken, "a replica")


async def _resume_paused(runtime: Runtime, cluster: str, is_chosen: Callable[[str], bool]) -> None:
    servers = await runtime.inspect(cluster)
    for name, server in servers.items():
        if server.state == "paused" and is_chosen(name):
            await runtime.control(cluster, name, "resume")


async def _with_data_files(runtime: Runtime, record: Record, nodes: Sequence[PlannedNode]) -> list[PlannedNode]:
    """Return those of the nodes whose data files are not gone."""
    not_empty = [node for node in nodes if node.name not in record.empty]
    gone = await without_data(runtime, record, [node.name for node in not_empty])
    return [node for node in not_empty if node.name not in gone]


async def _outrank_returning(
    ctx: ManagedContext, runtime: Runtime, returning: Collection[str], running: Collection[str]
) -> dict[str, Claim]:
    """Keep returning nodes from taking back slots that running nodes own now. Return what the returning ones claim."""
    claims = await read_claims(runtime, ctx.plan.name, returning)
    await outrank(claims.values(), ctx.clients.only(running), ctx.reporter)
    return claims


async def _with_latest_writes(
    ctx: ManagedContext, runtime: Runtime, record: Record, returning: Sequence[PlannedNode]
) -> list[PlannedNode]:
    """Return the nodes that may start now, of servers that come back with their last snapshot or without any keys.

    Replicas that went on running have later writes, unless they were never in sync. They take over at once. Stopped
    replicas with a later snapshot have to start first.
    """
    # Imported here, because most clusters save every write.
    from valkey_bootstrap.operations.servers.stopped_copies import compare_snapshots

    views = answering_nodes(await ctx.clients.only(record.running).poll_patiently())
    replicas = {name: view for name, view in views.items() if view.myself.role == "replica"}
    behind = {name for name, view in replicas.items() if not view.synced or view.offset <= 1}
    up_to_date = answering_nodes(await _keep_last_copies(ctx, record, returning, record.running - behind))
    outdated = await compare_snapshots(runtime, record, [node.name for node in returning], up_to_date, ctx.reporter)
    return [node for node in returning if node.name not in outdated]


async def _start_readable(ctx: ManagedContext, nodes: Sequence[PlannedNode], start: _Launch) -> dict[str, str]:
    """Start servers. Return those that cannot read their data files, with the end of their logs."""
    damaged: dict[str, str] = {}
    while True:
        try:
            await start([node for node in nodes if node.name not in damaged])
        except NodeFailed as error:
            if not error.code.startswith("server-"):
                raise
            causes = await causes_of_death(ctx.cluster.runtime, ctx.plan.name, error.nodes)
            found = {name: log for name, log in error.nodes.items() if causes[name].name == UNREADABLE_DATA}
            if not found:
                raise
            damaged |= found
        else:
            return damaged


async def _start_without_data(
    ctx: ManagedContext, lost: Sequence[PlannedNode], start: _Launch, damaged: Mapping[str, str]
) -> None:
    """Start servers whose data files are gone or damaged, once other nodes have their keys. They become replicas."""
    record = ctx.cluster.record
    plan = ctx.plan
    names = {node.name for node in lost}
    others = {node.name for node in plan.nodes} - names
    nodes = answering_nodes(await _keep_last_copies(ctx, record, lost, others))
    claims = await _outrank_returning(ctx, ctx.cluster.runtime, names, nodes)
    for name in sorted(names & claims.keys()):
        if kept_elsewhere(claims[name], nodes):
            continue
        if name in damaged:
            raise _last_copy_damaged(record, name, damaged)
        ctx.reporter.warn(f"the data files of {name} were deleted, and no other node has its keys: they are gone")
    for name in damaged:
        ctx.reporter.warn(f"{name} is filled from another node: its own data files are damaged, and are kept")
    await _give_empty_files(ctx, damaged)
    # What is left of deleted files may keep a server from starting, too.
    unreadable = await _start_readable(ctx, lost, start)
    if unreadable:
        await _give_empty_files(ctx, unreadable)
        await start([node for node in lost if node.name in unreadable])


def _last_copy_damaged(record: Record, name: str, logs: Mapping[str, str]) -> NodeFailed:
    hint = f"give up the keys: `valkey-bootstrap remove-node {name} --lose-data --fewer-replicas -c {record.name}`"
    repair = file_repair_command(record, name, logs[name])
    if repair:
        hint = f"repair them: {repair}; or {hint}"
    message = f"the data files of {name} are damaged, and no other node has its keys"
    return NodeFailed(message, code="server-append-only", nodes=logs, hint=hint)


async def _give_empty_files(ctx: ManagedContext, names: Collection[str]) -> None:
    plan = ctx.plan
    for name in names:
        await ctx.cluster.runtime.put(plan.name, name, empty_data_files(plan.spec.settings))


async def _keep_last_copies(
    ctx: ManagedContext, record: Record, lost: Sequence[PlannedNode], others: Collection[str]
) -> Views:
    """Let replicas take over from nodes that lost data, before these nodes start again. Return the last views.

    Raises `Conflict` if a node among the `others` does not answer, and may have the last copy of these nodes' keys.
    """
    plan = ctx.plan
    views = await promote_last_copies(ctx.clients.only(others), lost, ctx.reporter)
    silent = silent_copies(lost, [node for node in plan.nodes if node.name in others], views)
    if silent:
        hint = f"start all servers together: `valkey-bootstrap start {plan.name}`"
        if record.running.issuperset(silent):
            hint = f"see why: `valkey-bootstrap doctor {plan.name}`"
        owners = listing([node.name for node in lost], 3)
        verb = "does" if len(silent) == 1 else "do"
        raise Conflict(
            f"{listing(silent, 3)} may have the last copy of the keys of {owners}, but {verb} not answer",
            code="data-loss",
            hint=hint,
        )
    return views


async def promote_last_copies(clients: Clients, lost: Sequence[PlannedNode], reporter: Reporter) -> Views:
    """Let replicas take over from stopped primaries whose data is lost or given up. Return the last views."""
    while True:
        views = await clients.poll_patiently()
        steps = successors(lost, views)
        if not steps:
            return views
        for name, step in steps.items():
            reporter.warn(f"{step.node} took over from {name}, with the last copy of the keys")
        await run_steps(clients, reporter, tuple(steps.values()))
        await anyio.sleep(poll_seconds(len(clients.names)))


async def _launch(ctx: ManagedContext, phase: PhaseReporter, nodes: Sequence[PlannedNode], *, disposable: bool) -> None:
    """Start servers in this order. If their data is `disposable`, primaries start as new ones do."""

    async def spawn(node: PlannedNode) -> None:
        files = dict(server_files(node, ctx.plan.spec.user, await ctx.load_secrets()))
        if disposable:
            files |= first_files(node)
        first = first_files(node) if ctx.fresh else {}
        await ctx.cluster.runtime.start(ctx.plan.name, node, files, first=first)

    greet = partial(_take_first_steps, ctx) if ctx.fresh else None
    await launch(ctx, nodes, spawn=spawn, greet=greet, progress=phase.progress)


async def _take_first_steps(ctx: ManagedContext, node: PlannedNode) -> None:
    """Give a server of a new cluster its config epoch and slots at once, before the other servers answer.

    This must not wait: after its node timeout, a new primary notices that the placeholder does not answer, and does not
    report `cluster_state:ok`. Errors are ignored here, because the loop that follows meets them again and reports
    them.
    """
    clients = ctx.clients
    with suppress(NodeFailed):
        # Another server may have taken the port first. The planned one is recognised by its working folder.
        [answer] = await clients.run(node.name, ("CONFIG", "GET", "dir"))
        if answer == ["dir", node.setting("dir")]:
            await hide(ctx, node.name)
            views = await clients.only({node.name}).poll()
            await run_steps(clients, ctx.reporter, next_steps(Goal((node,)), views).steps)
