"""Stops servers, and deletes individual nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

import anyio

from valkey_bootstrap.concurrency import background_task, run_per_node
from valkey_bootstrap.errors import BootstrapError, NodeFailed
from valkey_bootstrap.events import HEARTBEAT_SECONDS, Reporter
from valkey_bootstrap.operations.nodes.persistence import cannot_save, is_saving
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.nodes import ServerError, Unreachable
from valkey_bootstrap.reconcile.rules.views import parse_info
from valkey_bootstrap.reconcile.tuning import read_settings
from valkey_bootstrap.runtimes.base import STOP_SECONDS, Runtime

_ASK_SECONDS = 1.0
"""The interval between checks of why a server has not exited yet."""

_AT_SIGNAL = "shutdown-on-sigterm"
"""The setting that holds the `SHUTDOWN` arguments applied on SIGTERM."""

_SAFE = "safe"
"""With this argument, a primary that owns slots refuses to stop."""


async def stop_servers(cluster: ManagedDeployment, running: Sequence[str], reporter: Reporter) -> None:
    """Stop running servers concurrently.

    Raises:
        NodeFailed: a server refuses to stop, for example because its disk is full, or has not exited in time.
    """
    left = list(running)

    async def stop(name: str) -> None:
        try:
            async with background_task(partial(_watch_for_refusal, name, cluster, clients)):
                await cluster.runtime.control(cluster.name, name, "stop")
        finally:
            left.remove(name)

    async def note_wait() -> None:
        await anyio.sleep(HEARTBEAT_SECONDS)
        message = f"waiting up to {STOP_SECONDS:g} s for {listing(left, 3)} to finish work, save and stop"
        reporter.mention("note.made", message=message, important=True)

    async with cluster.clients() as clients, background_task(note_wait):
        _, errors = await run_per_node(running, stop)
    if errors:
        raise _not_stopped(cluster.name, errors)


async def _watch_for_refusal(name: str, cluster: ManagedDeployment, clients: Clients) -> None:
    """Raise `NodeFailed` as soon as a server refuses to stop. The server itself only logs this, and keeps serving."""
    while True:
        await anyio.sleep(_ASK_SECONDS)
        # A server does not respond while it saves, and closes the connection when it exits.
        with suppress(Unreachable):
            if await _has_reason_to_wait(name, clients):
                continue
            settings = await read_settings(name, clients, [_AT_SIGNAL])
            if not settings:
                continue
            # Unlike the signal, the command gets a reply.
            words = [word for word in settings[_AT_SIGNAL].split() if word != "default"]
            [reply] = await clients.run(name, ("SHUTDOWN", "NOW", *words))
            refused = isinstance(reply, ServerError) and "Errors trying to SHUTDOWN" in reply.text
            if refused and not await _has_reason_to_wait(name, clients):
                raise await _refusal(name, cluster, words)


async def _has_reason_to_wait(name: str, clients: Clients) -> bool:
    """Return whether a server is running a script, waiting for its replicas, or writing data files."""
    [reply] = await clients.run(name, ("INFO", "server", "persistence"))
    if isinstance(reply, ServerError):
        return True
    info = parse_info(str(reply))
    return "shutdown_in_milliseconds" in info or is_saving(info)


async def _refusal(name: str, cluster: ManagedDeployment, words: Sequence[str]) -> NodeFailed:
    if _SAFE in words:
        unset = f"`valkey-bootstrap set {cluster.name} {_AT_SIGNAL}=default`"
        return NodeFailed(f"{name} has slots, and {_AT_SIGNAL} is {_SAFE}", hint=f"allow it: {unset}")
    return await cannot_save(cluster, name)


def _not_stopped(cluster: str, errors: Mapping[str, BootstrapError]) -> NodeFailed:
    name, first = next(iter(errors.items()))
    hint = first.hint or f"see what keeps it busy: `valkey-bootstrap logs {name}`"
    if first.code == "cannot-save":
        flags = " ".join(f"--node {each}" for each, error in errors.items() if error.code == first.code)
        at_once = f"`valkey-bootstrap call -c {cluster} {flags} SHUTDOWN NOSAVE`"
        hint += f"; or give up the writes that are not on disk: {at_once}"
    return NodeFailed(
        f"{listing(list(errors))} did not stop",
        code="does-not-end",
        nodes={each: error.message.removeprefix(f"{each} ") for each, error in errors.items()},
        hint=hint,
    )


async def delete_nodes(runtime: Runtime, cluster: str, nodes: Sequence[str]) -> None:
    """Delete the servers of these nodes, including their data."""
    if not nodes:
        return
    left = await runtime.remove(cluster, nodes)
    if left:
        raise NodeFailed(
            f"{listing(left)} could not be removed",
            code="not-removed",
            hint="run the same command again; if that does not help, remove them by hand",
        )
