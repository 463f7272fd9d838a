"""Stops servers, and deletes individual nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

import anyio

from valkey_bootstrap.concurrency import background_task, run_per_node
from valkey_bootstrap.errors import BootstrapError, NodeFailed
from valkey_bootstrap.events import HEARTBEAT_SECONDS, Reporter
from valkey_bootstrap.operations.nodes.persistence import cannot_save_error, is_saving
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import ServerError, Unreachable
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.node_settings import read_settings
from valkey_bootstrap.reconcile.rules.views import parse_info
from valkey_bootstrap.runtimes.base import STOP_SECONDS, Runtime
from valkey_bootstrap.text import listing

_POLL_SECONDS = 1.0
"""The interval between checks of why a server has not exited yet."""

_ON_SIGTERM = "shutdown-on-sigterm"
"""The setting that holds the `SHUTDOWN` arguments applied on SIGTERM."""

_SAFE = "safe"
"""With this argument, a primary that owns slots refuses to stop."""


async def stop_servers(cluster: ManagedDeployment, running: Sequence[str], reporter: Reporter) -> None:
    """Stop running servers concurrently.

    Raises:
        NodeFailed: a server refuses to stop, for example because its disk is full, or has not exited in time.
    """
    pending = list(running)

    async def stop(name: str) -> None:
        try:
            async with background_task(partial(_watch_for_refusal, name, cluster, clients)):
                await cluster.runtime.control(cluster.name, name, "stop")
        finally:
            pending.remove(name)

    async def report_wait() -> None:
        await anyio.sleep(HEARTBEAT_SECONDS)
        message = f"waiting up to {STOP_SECONDS:g} s for {listing(pending, 3)} to finish work, save and stop"
        reporter.emit_safely("note.made", message=message, important=True)

    async with cluster.clients() as clients, background_task(report_wait):
        _, errors = await run_per_node(running, stop)
    if errors:
        raise _not_stopped_error(cluster.name, errors)


async def _watch_for_refusal(name: str, cluster: ManagedDeployment, clients: Clients) -> None:
    """Raise `NodeFailed` as soon as a server refuses to stop. The server itself only logs this, and keeps serving."""
    while True:
        await anyio.sleep(_POLL_SECONDS)
        # A server does not respond while it saves, and closes the connection when it exits.
        with suppress(Unreachable):
            if await _is_busy(name, clients):
                continue
            settings = await read_settings(name, clients, [_ON_SIGTERM])
            if not settings:
                continue
            # Unlike the signal, the command gets a reply.
            args = [arg for arg in settings[_ON_SIGTERM].split() if arg != "default"]
            [reply] = await clients.run(name, ("SHUTDOWN", "NOW", *args))
            refused = isinstance(reply, ServerError) and "Errors trying to SHUTDOWN" in reply.text
            if refused and not await _is_busy(name, clients):
                raise await _refusal_error(name, cluster, args)


async def _is_busy(name: str, clients: Clients) -> bool:
    """Return whether a server is running a script, waiting for its replicas, or writing data files."""
    [reply] = await clients.run(name, ("INFO", "server", "persistence"))
    if isinstance(reply, ServerError):
        return True
    info = parse_info(str(reply))
    return "shutdown_in_milliseconds" in info or is_saving(info)


async def _refusal_error(name: str, cluster: ManagedDeployment, args: Sequence[str]) -> NodeFailed:
    if _SAFE in args:
        unset = f"`valkey-bootstrap set {cluster.name} {_ON_SIGTERM}=default`"
        return NodeFailed(f"{name} has slots, and {_ON_SIGTERM} is {_SAFE}", hint=f"allow it: {unset}")
    return await cannot_save_error(cluster, name)


def _not_stopped_error(cluster: str, errors: Mapping[str, BootstrapError]) -> NodeFailed:
    name, first = next(iter(errors.items()))
    hint = first.cli_hint or f"see what is keeping it busy: `valkey-bootstrap logs {name}`"
    if first.code == "cannot-save":
        flags = " ".join(f"--node {node}" for node, error in errors.items() if error.code == first.code)
        nosave_command = f"`valkey-bootstrap call -c {cluster} {flags} SHUTDOWN NOSAVE`"
        hint += f"; or discard unsaved writes: {nosave_command}"
    return NodeFailed(
        f"{listing(list(errors))} did not stop",
        code="does-not-end",
        nodes={node: error.message.removeprefix(f"{node} ") for node, error in errors.items()},
        hint=hint,
    )


async def delete_nodes(runtime: Runtime, cluster: str, nodes: Sequence[str]) -> None:
    """Delete the servers of these nodes, including their data."""
    if not nodes:
        return
    leftovers = await runtime.remove(cluster, nodes)
    if leftovers:
        raise NodeFailed(
            f"{listing(leftovers)} could not be removed",
            code="not-removed",
            hint="run the same command again; if that does not help, remove them manually",
        )
