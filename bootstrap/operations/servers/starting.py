"""Starts servers and waits until they answer."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import PurePath

import anyio

from valkey_bootstrap.concurrency import run_per_node, together
from valkey_bootstrap.errors import Conflict, NodeFailed, NotConverged, PortTaken
from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.operations.forming.formation import Formation, hide
from valkey_bootstrap.operations.security.protection import load_secrets, server_files
from valkey_bootstrap.operations.servers.keeping_keys import outrank, read_claims, refuse_deleted_files, without_data
from valkey_bootstrap.operations.servers.liveness import check_alive, log_excerpt
from valkey_bootstrap.planning.configuration import NODES_FILE, append_only_index, empty_data_files, saves_every_write
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.planning.ports import lasting_holders
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import existing_record
from valkey_bootstrap.reconcile.loop import poll_seconds, run_steps
from valkey_bootstrap.reconcile.nodes import ServerError, Unreachable
from valkey_bootstrap.reconcile.rules.next_steps import Goal, next_steps, silent_copies, successors
from valkey_bootstrap.reconcile.rules.placeholder import first_nodes_file
from valkey_bootstrap.reconcile.rules.returning import kept_elsewhere
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes
from valkey_bootstrap.runtimes.base import Record, Runtime

Files = Callable[[PlannedNode], Mapping[str, bytes]]
"""Returns the files with which a node is started: name -> content."""

LISTEN_SECONDS = 10.0
"""How long a server that already runs may refuse connections, and still count as starting."""


def first_files(node: PlannedNode) -> dict[str, bytes]:
    """Return the `nodes.conf` with which a new primary is ready at once. A replica gets no file.

    `reconcile.rules.placeholder` explains how this works.
    """
    if node.primary is not None:
        return {}
    return {NODES_FILE: first_nodes_file(secrets.token_hex(20), node.addresses.control, node.addresses.bus_port)}


async def start_nodes(
    formation: Formation,
    record: Record,
    runtime: Runtime,
    files: Files,
    *,
    only: Collection[str] | None = None,
    disposable: bool = False,
) -> int:
    """Start the planned servers that do not run, primaries first, and wait until they answer. Return their number.

    Paused servers are resumed. `disposable` says that the data will be deleted anyway, so that none has to be kept.
    """
    plan, clients, keep = formation.plan, formation.clients, not (formation.fresh or disposable)
    if not formation.fresh:
        for name, server in (await runtime.inspect(plan.name)).items():
            if server.state == "paused" and (only is None or name in only):
                await runtime.control(plan.name, name, "resume")
        await _await_listening(formation, [name for name in record.running if only is None or name in only])
    if not disposable:
        await refuse_deleted_files(record, clients)
    idle = [node for node in (*plan.primaries, *plan.replicas) if node.name not in record.running]
    idle = [node for node in idle if only is None or node.name in only]
    if not idle:
        return 0
    others = [node for node in idle if not (keep and node.name in record.empty)]
    if keep:
        gone = await without_data(runtime, record, [node.name for node in others])
        others = [node for node in others if node.name not in gone]
        claims = await read_claims(runtime, plan.name, [node.name for node in others])
        await outrank(claims.values(), clients.only(record.running), formation.reporter)
    what = plural(len(idle), "container" if plan.network else "server")
    with formation.reporter.phase("start", f"Starting {what}", f"Started {what}", total=len(idle)) as phase:
        start = _Start(formation, others, runtime, phase, files)
        if keep and not saves_every_write(plan.spec.settings):
            # These servers may come back without their last writes, or without any keys. Replicas that went on running
            # have them, unless they were never in sync.
            views = answering_nodes(await clients.only(record.running).poll_patiently())
            replicas = {name: view for name, view in views.items() if view.myself.role == "replica"}
            behind = {name for name, view in replicas.items() if not view.synced or view.offset <= 1}
            await _keep_last_copies(formation, record, others, record.running - behind)
        damaged = await _start_readable(start)
        if lost := [node for node in idle if node not in others or node.name in damaged]:
            await _start_without_data(replace(start, nodes=lost), record, damaged)
    return len(idle)


async def _await_listening(formation: Formation, running: Collection[str]) -> None:
    """Wait for servers that run, but do not listen yet: a killed command may have started them a moment ago.

    This raises no error. The steps that follow need these servers, and say what is wrong with them.
    """
    with anyio.move_on_after(min(LISTEN_SECONDS, formation.deadline.at - anyio.current_time())):
        starting = await _refusing_connections(formation.clients, running)
        if starting:
            formation.reporter.emit("note.made", message=f"waiting for {listing(starting, 3)} to accept connections")
        while starting:
            await anyio.sleep(0.02)
            starting = await _refusing_connections(formation.clients, starting)


async def _refusing_connections(clients: Clients, names: Collection[str]) -> list[str]:
    _, errors = await run_per_node(names, lambda name: clients.run(name, ("PING",)))
    return sorted(name for name, error in errors.items() if error.code == "unreachable")


async def _start_readable(start: _Start) -> dict[str, str]:
    """Start servers. Return those that cannot read their data files, with the end of their logs."""
    from valkey_bootstrap.doctor.rules.not_answering import cause_in_log

    damaged: dict[str, str] = {}
    while True:
        try:
            await _start_and_await(replace(start, nodes=[node for node in start.nodes if node.name not in damaged]))
        except NodeFailed as error:
            found = {name: log for name, log in error.nodes.items() if cause_in_log(log)[0] == "append-only"}
            if not found:
                raise
            damaged |= found
        else:
            return damaged


async def _start_without_data(start: _Start, record: Record, damaged: Mapping[str, str]) -> None:
    """Start servers whose data files are gone or damaged, once other nodes have their keys. They become replicas."""
    formation, runtime = start.formation, start.runtime
    plan, names = formation.plan, {node.name for node in start.nodes}
    nodes = answering_nodes(
        await _keep_last_copies(formation, record, start.nodes, {node.name for node in plan.nodes} - names)
    )
    claims = await read_claims(runtime, plan.name, names)
    await outrank(claims.values(), formation.clients.only(nodes), formation.reporter)
    for name in sorted(names & claims.keys()):
        if kept_elsewhere(claims[name], nodes):
            continue
        if name in damaged:
            index = PurePath(record.folder, name, append_only_index(plan.spec.settings))
            raise NodeFailed(
                f"the data files of {name} are damaged, and no other node has its keys",
                code="server-append-only",
                nodes=damaged,
                hint=f"repair them: `valkey-check-aof --fix {index}`; or give up the keys: "
                f"`valkey-bootstrap remove-node {name} --lose-data --fewer-replicas -c {plan.name}`",
            )
        formation.reporter.warn(f"the data files of {name} were deleted, and no other node has its keys: they are gone")
    for name in damaged:
        formation.reporter.warn(f"{name} is filled from another node: its own data files are damaged, and are kept")
        await runtime.put(plan.name, name, empty_data_files(plan.spec.settings))
    await _start_and_await(start)


async def _keep_last_copies(
    formation: Formation, record: Record, lost: Sequence[PlannedNode], others: Collection[str]
) -> Views:
    """Let replicas take over from nodes that lost data, before these nodes start again. Return the last views.

    Raises `Conflict` if a node among the `others` does not answer, and may have the last copy of these nodes' keys.
    """
    plan = formation.plan
    views = await promote_last_copies(formation.clients.only(others), lost, formation.reporter)
    if silent := silent_copies(lost, [node for node in plan.nodes if node.name in others], views):
        hint = f"start all servers together: `valkey-bootstrap start {plan.name}`"
        if record.running.issuperset(silent):
            hint = f"see why: `valkey-bootstrap doctor {plan.name}`"
        raise Conflict(
            f"{listing(silent, 3)} may have the last copy of the keys of {listing([node.name for node in lost], 3)}, "
            f"but {'does' if len(silent) == 1 else 'do'} not answer",
            code="data-loss",
            hint=hint,
        )
    return views


async def promote_last_copies(clients: Clients, lost: Sequence[PlannedNode], reporter: Reporter) -> Views:
    """Let replicas take over from stopped primaries whose data is lost or given up. Return the last views."""
    while steps := successors(lost, views := await clients.poll_patiently()):
        for name, step in steps.items():
            reporter.warn(f"{step.node} took over from {name}, with the last copy of the keys")
        await run_steps(clients, reporter, tuple(steps.values()))
        await anyio.sleep(poll_seconds(len(clients.names)))
    return views


@dataclass(frozen=True, slots=True)
class _Start:
    """The servers to start, in this order, and what is needed to start them."""

    formation: Formation
    nodes: list[PlannedNode]
    runtime: Runtime
    phase: PhaseReporter
    files: Files


async def _start_and_await(start: _Start) -> None:
    """Start all servers side by side. Each one is asked as soon as it has started, without waiting for the others."""
    plan, clients, reporter = start.formation.plan, start.formation.clients, start.formation.reporter
    runtime, deadline, fresh = start.runtime, start.formation.deadline, start.formation.fresh
    waiting = {node.name: node for node in start.nodes}
    started: set[str] = set()
    all_answered = anyio.Event()

    async def bring_up(node: PlannedNode) -> None:
        while True:
            try:
                await runtime.start(plan.name, node, start.files(node), first=first_files(node) if fresh else {})
                break
            except PortTaken as error:
                if lasting_holders(error.ports):
                    raise
                # This may take a minute, which is the whole default timeout.
                deadline.begin_again()
                scope.deadline = deadline.at
                start.phase.progress(len(start.nodes) - len(waiting), f"{error.message}, for a minute at most")
                await anyio.sleep(0.5)
        started.add(node.name)
        reporter.emit("node.started", node=node.name, address=str(node.addresses.control), role=node.role)
        while not await _answers(clients, node.name):
            await anyio.sleep(0.02)
        del waiting[node.name]
        if not waiting:
            all_answered.set()
        reporter.emit("node.answered", node=node.name, address=str(node.addresses.control))
        start.phase.progress(len(start.nodes) - len(waiting))
        if fresh:
            await _begin(start.formation, node)

    async def watch() -> None:
        while waiting:
            with anyio.move_on_after(0.1):
                await all_answered.wait()
            await check_alive(plan, started & set(waiting), runtime, fresh=fresh)

    with anyio.move_on_after(deadline.at - anyio.current_time()) as scope:
        await together([*(partial(bring_up, node) for node in start.nodes), watch])
    if scope.cancelled_caught:
        late = dict.fromkeys(waiting, "does not answer")
        raise NotConverged(
            f"{plural(len(late), 'server')} did not answer within {deadline.seconds:g} s",
            code="no-answer",
            nodes={name: await log_excerpt(runtime, plan.name, name) or text for name, text in late.items()},
            hint="allow more time with --timeout",
        )
    # Another server may have taken a port first, and have answered there. Then the planned server has died.
    await check_alive(plan, {node.name for node in start.nodes}, runtime, fresh=fresh)


async def _begin(formation: Formation, node: PlannedNode) -> None:
    """Give a server of a new cluster its config epoch and slots at once, before the other servers answer.

    This must not wait: after its node timeout, a new primary notices that the placeholder does not answer, and does not
    report `cluster_state:ok`. Errors are ignored here, because the loop that follows meets them again and reports
    them.
    """
    clients = formation.clients
    with suppress(NodeFailed):
        # Another server may have taken the port first. The planned one is recognised by its working folder.
        [answer] = await clients.run(node.name, ("CONFIG", "GET", "dir"))
        if answer == ["dir", node.setting("dir")]:
            await hide(formation, node.name)
            views = await clients.only({node.name}).poll()
            await run_steps(clients, formation.reporter, next_steps(Goal((node,)), views).steps)


async def _answers(clients: Clients, name: str) -> bool:
    try:
        reply = (await clients.run(name, ("PING",)))[0]
    except Unreachable as error:
        if error.code == "login-failed":
            # The server has just started with the stored password. Only an ACL file can have another one.
            error.hint = "give `valkey-bootstrap create` the password that the ACL file has, with --password-file"
            raise
        return False
    # A server that still loads its data answers with an error, and is not ready.
    return not (isinstance(reply, ServerError) and reply.text.startswith("LOADING"))


async def start_existing(
    formation: Formation, runtime: Runtime, *, only: Collection[str] | None = None, disposable: bool = False
) -> int:
    """Start the servers of an existing cluster that do not run, wait until they answer, and return their number.

    `disposable` says that the data will be deleted anyway. Then primaries start as new ones do (`first_files`).
    """
    plan = formation.plan
    record = await existing_record(plan.name, runtime)
    names = {node.name for node in plan.nodes} if only is None else set(only)
    running = formation.clients.only(record.running)
    secrets = await load_secrets(plan, runtime, formation.access, running, starting=names - record.running)

    def files(node: PlannedNode) -> Mapping[str, bytes]:
        return {**server_files(node, plan.spec.user, secrets), **(first_files(node) if disposable else {})}

    return await start_nodes(formation, record, runtime, files, only=names, disposable=disposable)
