"""Removes what a command created if the command fails or is interrupted, and saves the servers' logs."""

from __future__ import annotations

import re
import tempfile
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio

from valkey_bootstrap.concurrency import in_thread, run_per_node, run_shielded
from valkey_bootstrap.errors import BootstrapError, Conflict, Taken
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.lifecycle.delete import remove_resources
from valkey_bootstrap.runtimes.base import Runtime

ROLLBACK_SECONDS = 15.0
"""How long cleaning up after a failure or an interruption may take."""

_CLUSTER_COMMAND = re.compile("`valkey-bootstrap (?!create)")
"""Matches a command in a hint that requires an existing cluster."""


@dataclass(frozen=True, slots=True)
class RollbackPolicy:
    """Determines whether a cluster is removed when a command fails or is interrupted.

    Args:
        is_new: whether the cluster did not exist before this command. An existing cluster is always kept.
        retain: keep the cluster, and only report the command that deletes it.
        may_have_writes: returns whether clients may have written to the cluster. If so, only an error removes it.
    """

    is_new: bool
    retain: bool
    may_have_writes: Callable[[], bool]


@asynccontextmanager
async def rollback(runtime: Runtime, name: str, reporter: Reporter, policy: RollbackPolicy) -> AsyncIterator[None]:
    """Remove the cluster if the block raises or is cancelled, subject to `policy`."""
    try:
        yield
    except BaseException as error:
        interrupted = not isinstance(error, Exception)
        if not policy.is_new or (interrupted and policy.may_have_writes()):
            raise
        if policy.retain:
            reporter.emit_safely(
                "note.made",
                message=f'the unfinished cluster "{name}" was kept; delete it: {delete_command(name)}',
                important=True,
            )
        elif not (isinstance(error, Conflict) and error.code == "busy"):
            # If another command holds the lock, that command cleans up.
            await run_shielded(partial(_roll_back_with_timeout, runtime, name, reporter, error))
        raise


async def _roll_back_with_timeout(runtime: Runtime, name: str, reporter: Reporter, error: BaseException) -> None:
    with anyio.move_on_after(ROLLBACK_SECONDS) as scope:
        try:
            await _roll_back(runtime, name, reporter, error)
        except BootstrapError as rollback_error:
            # The original error propagates. A failed removal, for example because the engine is gone, only causes a
            # warning.
            detail = f"{rollback_error.message}; try again: {delete_command(name)}"
            reporter.emit_safely("warning.raised", message=f'"{name}" could not be deleted: {detail}')
    if scope.cancelled_caught:
        message = f'"{name}" was not deleted within {ROLLBACK_SECONDS:g} s; try again: {delete_command(name)}'
        reporter.emit_safely("warning.raised", message=message)


def delete_command(name: str) -> str:
    return f"`valkey-bootstrap delete {name}`"


async def _roll_back(runtime: Runtime, name: str, reporter: Reporter, error: BaseException) -> None:
    reason = error.message if isinstance(error, BootstrapError) else "interrupted"
    if not await runtime.inventory(name):
        # The command failed before it created anything.
        return
    reporter.emit_safely("rollback.started", reason=reason)
    log_dir = ""
    if isinstance(error, BootstrapError) and not isinstance(error, Taken):
        try:
            log_dir = await save_logs(runtime, name, shown=error.nodes)
        except OSError as save_error:
            # The first error may have been a full disk. Then removing the cluster frees space.
            reporter.emit_safely("warning.raised", message=f"the logs could not be saved: {save_error}")
    leftovers = await remove_resources(runtime, name, reporter)
    if isinstance(error, BootstrapError) and _CLUSTER_COMMAND.search(error.cli_hint):
        # The hint names a command for the cluster, which is gone now.
        if log_dir:
            error.cli_hint = f"see the server logs in {log_dir}"
        else:
            error.cli_hint = "add --retain to keep the servers"
    reporter.emit_safely("rollback.finished", left=tuple(leftovers), logs=log_dir)


async def save_logs(runtime: Runtime, name: str, directory: str = "", *, shown: Mapping[str, str] | None = None) -> str:
    """Write every node's log to a directory, by default a temporary one, and return its path.

    `shown` holds the output that the user already sees for each node. If that includes all logs, nothing is written,
    and the result is "".
    """
    names = [node.name for record in await runtime.inventory(name) for node in record.nodes]
    logs, _ = await run_per_node(names, lambda node: runtime.logs(name, node))
    if all(log.strip() in (shown or {}).get(node, "") for node, log in logs.items()):
        return ""
    return await in_thread(_write_logs, logs, directory or None, name)


def _write_logs(logs: Mapping[str, str], directory: str | None, name: str) -> str:
    target = Path(directory or tempfile.mkdtemp(prefix=f"valkey-bootstrap-{name}-logs-"))
    target.mkdir(parents=True, exist_ok=True)
    for node, log in logs.items():
        (target / f"{node}.log").write_text(log, encoding="utf-8")
    return str(target)
