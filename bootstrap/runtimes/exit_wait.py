"""Waits for servers to exit after they have been signalled."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import anyio

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.errors import NodeFailed

REPEAT_SECONDS = 1.0
"""Seconds until the shutdown signal is first resent. The interval doubles each time."""


async def await_end(node: str, ended: Callable[[], bool], send_again: Callable[[], object], *, timeout: float) -> None:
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
    pause = 0.01
    sent = anyio.current_time()
    again = REPEAT_SECONDS
    with anyio.move_on_after(timeout):
        while not await in_thread(ended):
            await anyio.sleep(pause)
            pause = min(2 * pause, 0.2)
            if anyio.current_time() - sent > again:
                with suppress(NodeFailed):
                    await in_thread(send_again)
                sent = anyio.current_time()
                again = 2 * again
        return
    raise NodeFailed(
        f"{node} did not stop within {timeout:g} s",
        code="does-not-end",
        hint=f"see what keeps it busy: `valkey-bootstrap logs {node}`",
    )
