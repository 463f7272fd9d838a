"""Tells the user what a command is waiting for, if the wait is long or cannot be interrupted."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Any

import anyio

from valkey_bootstrap.concurrency import background_task, run_shielded
from valkey_bootstrap.events import HEARTBEAT_SECONDS, Reporter


def notify_if_slow(reporter: Reporter, message: str) -> AbstractAsyncContextManager[None]:
    """Report a message if the block takes longer than `HEARTBEAT_SECONDS`."""

    async def notify() -> None:
        await anyio.sleep(HEARTBEAT_SECONDS)
        reporter.emit("note.made", message=message, important=True)

    return background_task(notify)


async def run_uninterrupted(call: Callable[[], Coroutine[Any, Any, object]], reporter: Reporter, until: str) -> None:
    """Run a call shielded from cancellation. On an interruption, report the awaited event, described by `until`."""
    finished = False

    async def report_interruption() -> None:
        try:
            await anyio.sleep_forever()
        finally:
            if not finished:
                message = f"waiting until {until}; interrupt again to stop waiting"
                reporter.emit_safely("note.made", message=message, important=True)

    async with background_task(report_interruption):
        try:
            await run_shielded(call)
        finally:
            finished = True
