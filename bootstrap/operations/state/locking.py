"""Takes the lock of a cluster, for commands that wait for it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import anyio

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.runtimes.base import Runtime


@asynccontextmanager
async def claim_in_turn(runtime: Runtime, name: str, *, until: float) -> AsyncIterator[None]:
    """Claim a cluster's name for the block. Wait for another operation until the event loop's time is `until`."""
    async with AsyncExitStack() as stack:
        while True:
            try:
                await stack.enter_async_context(runtime.claim(name))
                break
            except Conflict:
                if anyio.current_time() > until:
                    raise
                await anyio.sleep(0.1)
        yield
