"""Waits for servers that were told to end."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import anyio

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.errors import NodeFailed

REPEAT_SECONDS = 1.0
"""Seconds after which a server gets the signal to end again. The next pauses are twice as long each time."""


async def await_end(node: str, ended: Callable[[], bool], send_again: Callable[[], object], *, timeout: float) -> None:
    """Wait until a server has ended. If the caller is cancelled, a server that is saving its data still ends by itself.

    A server that cannot save its data at the moment goes on, and forgets the signal. This happens if the disk is full,
    or while it writes its first append-only file. So it gets the signal again, which disturbs no server that is saving
    its data (`finishShutdown` and `sigShutdownHandler` in Valkey's ``server.c``). But each attempt to save blocks its
    clients, so the pauses grow.

    Args:
        send_again: sends the signal, or raises `NodeFailed` if the server has ended. Like `ended`, it blocks shortly.

    Raises:
        NodeFailed: the server still runs. It is not killed, because it may be saving its data.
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
