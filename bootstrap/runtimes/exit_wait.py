"""Waits for servers to exit after they have been signalled."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import anyio

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.errors import NodeFailed

RESEND_SECONDS = 1.0
"""Seconds until the shutdown signal is first resent. The interval doubles each time."""


async def wait_for_exit(
    node: str, has_exited: Callable[[], bool], resend: Callable[[], object], *, timeout: float
) -> None:
    """Wait for a server to exit. If the caller is cancelled, a server that is saving its data still exits.

    A server that cannot currently save its data discards the signal and keeps running. This happens if the disk is
    full, or while it writes its initial AOF. The signal is therefore resent, which does not disturb a server that is
    saving (`finishShutdown` and `sigShutdownHandler` in Valkey's ``server.c``). Each attempt to save blocks clients, so
    the interval grows.

    Args:
        resend: sends the signal, or raises `NodeFailed` if the server has exited. Like `has_exited`, it blocks briefly.

    Raises:
        NodeFailed: the server is still running. It is not killed, because it may be saving its data.
    """
    poll_interval = 0.01
    sent_at = anyio.current_time()
    resend_interval = RESEND_SECONDS
    with anyio.move_on_after(timeout):
        while not await in_thread(has_exited):
            await anyio.sleep(poll_interval)
            poll_interval = min(2 * poll_interval, 0.2)
            if anyio.current_time() - sent_at > resend_interval:
                with suppress(NodeFailed):
                    await in_thread(resend)
                sent_at = anyio.current_time()
                resend_interval = 2 * resend_interval
        return
    raise NodeFailed(
        f"{node} did not stop within {timeout:g} s",
        code="does-not-end",
        hint=f"check what it is doing: `valkey-bootstrap logs {node}`",
    )
