"""Launches the processes or containers of nodes, and waits until they respond. Shared by all modes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial

import anyio

from valkey_bootstrap.concurrency import run_concurrently, run_per_node
from valkey_bootstrap.errors import PortTaken
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.nodes.start_timeout import start_timeout_error
from valkey_bootstrap.operations.observe.liveness import check_alive
from valkey_bootstrap.operations.security.acl_file import ACL_PASSWORD_HINT
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.planning.ports import without_time_wait
from valkey_bootstrap.planning.server_config import has_shared_socket_path
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import ServerError, Unreachable
from valkey_bootstrap.text import listing

LISTEN_SECONDS = 10.0
"""How long a running server may refuse connections and still count as starting."""

_PING_SECONDS = 0.02
"""The interval between pings to a starting server."""

_LIVENESS_SECONDS = 0.1
"""The interval between liveness checks of a starting server."""

_PORT_RETRY_SECONDS = 0.5
"""The delay before retrying to start a server whose port will be free soon."""

_SOCKET_SECONDS = 1.0
"""How long to wait for a connection to a Unix socket."""

_NodeStep = Callable[[PlannedNode], Awaitable[None]]


async def launch(
    ctx: ManagedContext,
    nodes: Sequence[PlannedNode],
    *,
    spawn: _NodeStep,
    on_started: _NodeStep | None = None,
    progress: Callable[[int, str], None] | None = None,
) -> None:
    """Start nodes concurrently. Each one is pinged as soon as it has started, without waiting for the others.

    Args:
        spawn: starts the process or the container of a node.
        on_started: called for each node as soon as it responds.
        progress: called with the number of nodes that have responded, and the reason for a long wait.
    """
    plan = ctx.plan
    runtime = ctx.deployment.runtime
    deadline = ctx.deadline
    waiting = [node.name for node in nodes]
    unfinished = list(waiting)  # a server can also hang after its first reply
    started: set[str] = set()
    all_responded = anyio.Event()

    def report_progress(reason: str = "") -> None:
        if progress is not None:
            progress(len(nodes) - len(waiting), reason)

    def extend_deadline(error: PortTaken) -> None:
        # The wait may take a minute, which is the whole default timeout.
        deadline.restart()
        scope.deadline = deadline.at
        report_progress(f"{error.message}; retrying for up to a minute")

    async def start_server(node: PlannedNode) -> None:
        await _warn_of_used_socket(node, ctx.reporter)
        await _spawn_after_time_wait(node, spawn, on_retry=extend_deadline)
        started.add(node.name)
        ctx.running.add(node.name)
        ctx.reporter.emit("node.started", node=node.name, address=str(node.addresses.control), role=node.role)

    async def await_response(node: PlannedNode) -> None:
        while not await _is_ready(ctx.all_clients, node.name):
            await anyio.sleep(_PING_SECONDS)
        waiting.remove(node.name)
        if not waiting:
            all_responded.set()
        ctx.reporter.emit("node.answered", node=node.name, address=str(node.addresses.control))
        report_progress()

    async def bring_up(node: PlannedNode) -> None:
        await start_server(node)
        await await_response(node)
        if on_started is not None:
            await on_started(node)
        await runtime.note_program(plan.name, node.name)
        unfinished.remove(node.name)

    async def monitor_liveness() -> None:
        while waiting:
            with anyio.move_on_after(_LIVENESS_SECONDS):
                await all_responded.wait()
            await check_alive(plan, started & set(waiting), runtime, is_first_start=ctx.is_first_start)

    with anyio.move_on_after(deadline.remaining) as scope:
        await run_concurrently([*(partial(bring_up, node) for node in nodes), monitor_liveness])
    if scope.cancelled_caught:
        raise await start_timeout_error(ctx, waiting or unfinished)
    # Another server may have bound a port first and replied in place of the planned server, which has then exited.
    await check_alive(plan, {node.name for node in nodes}, runtime, is_first_start=ctx.is_first_start)


async def _spawn_after_time_wait(node: PlannedNode, spawn: _NodeStep, *, on_retry: Callable[[PortTaken], None]) -> None:
    """Start a node, and retry while only connections in TIME_WAIT hold its ports."""
    while True:
        try:
            return await spawn(node)
        except PortTaken as error:
            if without_time_wait(error.ports):
                raise
            on_retry(error)
            await anyio.sleep(_PORT_RETRY_SECONDS)


async def _warn_of_used_socket(node: PlannedNode, reporter: Reporter) -> None:
    """Unlike a port, a Unix socket that is in use causes no error: the new server replaces it."""
    if node.container is not None or not has_shared_socket_path(dict(node.settings)):
        return
    path = node.setting("unixsocket")
    with suppress(OSError), anyio.move_on_after(_SOCKET_SECONDS):
        async with await anyio.connect_unix(path):
            reporter.warn(f"{node.name} takes over socket {path} from another running server: give each its own path")


async def _is_ready(clients: Clients, name: str) -> bool:
    """Return whether a started server has loaded its data and accepts commands."""
    try:
        [reply] = await clients.run(name, ("PING",))
    except Unreachable as error:
        if error.code == "login-failed":
            # The server has just started with the stored password. Only an ACL file can set a different one.
            error.cli_hint = f"{ACL_PASSWORD_HINT}; if the cluster had none, run `stop`, and pass it to `set`"
            raise
        return False
    # A server that is still loading its data replies with an error, and is not ready.
    return not (isinstance(reply, ServerError) and reply.text.startswith("LOADING"))


async def await_listening(ctx: ManagedContext, running: Collection[str]) -> None:
    """Wait for servers that are running but not listening yet: a killed command may have just started them.

    This does not raise. The following steps need these servers, and report what is wrong with them.
    """
    with anyio.move_on_after(min(LISTEN_SECONDS, ctx.deadline.remaining)):
        starting = await _refusing_connections(ctx.all_clients, running)
        if starting:
            ctx.reporter.emit("note.made", message=f"waiting for {listing(starting, 3)} to accept connections")
        while starting:
            await anyio.sleep(_PING_SECONDS)
            starting = await _refusing_connections(ctx.all_clients, starting)


async def _refusing_connections(clients: Clients, names: Collection[str]) -> list[str]:
    _, errors = await run_per_node(names, lambda name: clients.run(name, ("PING",)))
    return sorted(name for name, error in errors.items() if error.code == "unreachable")
