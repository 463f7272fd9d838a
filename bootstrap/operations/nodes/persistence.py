"""Makes running servers persist their data to disk, and fails fast if one cannot."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import NamedTuple

import anyio

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.errors import Conflict, NodeFailed, NotConverged
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.nodes.wait_progress import notify_if_slow
from valkey_bootstrap.operations.observe.polling import ProgressCallback, ignore_progress, poll_until
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.views import Views, describe_aof_rewrite, parse_info
from valkey_bootstrap.text import listing

WRITE_SECONDS = 300.0
"""Seconds that a server may take to write all of its keys to disk."""

_POLL_SECONDS = 0.05

_LOG_LINES = 20
"""How many trailing log lines are searched for the reason why a server could not save."""

_DISK_FULL_ERRORS = ("No space left on device", "Disk quota exceeded")
"""The OS error messages for a full disk. Servers quote them in replies and logs."""

_IN_PROGRESS_ERRORS = ("in progress", "Another child process")
"""Fragments of the error replies that mean a background save is already in progress."""


class PersistenceMethod(NamedTuple):
    """A persistence method: the command that rewrites its files, and the INFO field that reports the result."""

    command: str
    status_field: str


RDB = PersistenceMethod("BGSAVE", "rdb_last_bgsave_status")
AOF = PersistenceMethod("BGREWRITEAOF", "aof_last_bgrewrite_status")


async def persist_to_disk(
    method: PersistenceMethod, cluster: ManagedDeployment, clients: Clients, reporter: Reporter
) -> None:
    """Make servers write their current data to disk, and wait for it. Raises `NodeFailed` if one cannot."""

    async def write(name: str) -> None:
        # A save that is already in progress captures an older state.
        while True:
            await _await_idle(name, clients)
            replies = await clients.run_checked({name: [(method.command,)]}, tolerate=_IN_PROGRESS_ERRORS)
            if not isinstance(replies[name][0], ServerError):
                break
            await anyio.sleep(_POLL_SECONDS)
        await _await_written(method, name, cluster, clients)

    await _on_each_server(write, clients, reporter)


async def enable_aof(cluster: ManagedDeployment, clients: Clients, reporter: Reporter) -> None:
    """Enable the AOF, and wait until it contains all keys. A server with AOF enabled ignores its RDB snapshot."""
    await clients.run_checked({name: [("CONFIG", "SET", "appendonly", "yes")] for name in clients.names})
    await _on_each_server(partial(_await_written, AOF, cluster=cluster, clients=clients), clients, reporter)


async def await_aof_rewrites(
    ctx: ManagedContext, replicas: Views, on_progress: ProgressCallback = ignore_progress
) -> None:
    """Wait until the replicas in these views have their keys on disk, before they lose their primary."""
    if not describe_aof_rewrite(replicas):
        return
    last_poll = await poll_until(ctx.clients.only(replicas), describe_aof_rewrite, ctx.timeout, on_progress)
    if last_poll.missing:
        hint = f"run the same command again; or see what is wrong: {ctx.deployment.command('doctor')}"
        raise NotConverged(f"after {ctx.timeout:g} s, {last_poll.missing}, and would lose keys in a crash", hint=hint)


async def _on_each_server(write: Callable[[str], Awaitable[None]], clients: Clients, reporter: Reporter) -> None:
    pending = list(clients.names)

    async def write_one(name: str) -> None:
        await write(name)
        pending.remove(name)

    message = f"waiting up to {WRITE_SECONDS:g} s for {listing(pending, 3)} to save to disk"
    with anyio.move_on_after(WRITE_SECONDS):
        async with notify_if_slow(reporter, message):
            await run_concurrently(partial(write_one, name) for name in clients.names)
    if pending:
        raise Conflict(
            f"{listing(pending)} did not finish saving to disk within {WRITE_SECONDS:g} s",
            code="data-loss",
            hint=f"see why: `valkey-bootstrap logs {pending[0]}`",
        )


async def _await_written(method: PersistenceMethod, name: str, cluster: ManagedDeployment, clients: Clients) -> None:
    persistence = await _await_idle(name, clients)
    if persistence[method.status_field] != "ok":
        raise await cannot_save_error(cluster, name)


def is_saving(persistence: Mapping[str, str]) -> bool:
    """Return whether a server is writing data files, or is about to. A scheduled retry after a failure is ignored."""
    if "1" in (persistence.get("rdb_bgsave_in_progress"), persistence.get("aof_rewrite_in_progress")):
        return True
    return persistence.get("aof_rewrite_scheduled") == "1" and persistence.get(AOF.status_field) == "ok"


async def _await_idle(name: str, clients: Clients) -> Mapping[str, str]:
    """Wait until a server is not writing data files. Return the fields of `INFO persistence`."""
    while True:
        replies = await clients.run_checked({name: [("INFO", "persistence")]}, ignore_timeouts=True)
        if name in replies:
            persistence = parse_info(str(replies[name][0]))
            if not is_saving(persistence):
                return persistence
        await anyio.sleep(_POLL_SECONDS)


def is_disk_full_error(message: str) -> bool:
    return any(fragment in message for fragment in _DISK_FULL_ERRORS)


async def cannot_save_error(cluster: ManagedDeployment, name: str, reply: str = "") -> NodeFailed:
    """Return the error for a server that has failed to write to its disk. The reason is in its `reply` or its log."""
    log = await cluster.runtime.logs(cluster.name, name, tail=_LOG_LINES)
    free_space = "free some space; `docker system df` shows what is using it"
    if cluster.record.folder:
        free_space = f"free some space on the disk that holds {cluster.record.folder}"
    if is_disk_full_error(reply + log):
        reason = "the disk is full"
        hint = free_space
    else:
        # On a full disk, the log may lack the reason, too.
        reason = "the disk may be full or read-only"
        hint = f"see why: `valkey-bootstrap logs {name}`; {free_space}"
    return NodeFailed(
        f"{name} cannot save: {reason}",
        code="cannot-save",
        nodes={name: reason},
        hint=f"{hint}; then run the same command again",
    )
