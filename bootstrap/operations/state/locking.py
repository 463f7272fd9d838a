"""Acquires a cluster's lock, waiting if another command holds it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import anyio

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.runtimes.base import Runtime


@asynccontextmanager
async def acquire_cluster_lock(runtime: Runtime, name: str, *, until: float) -> AsyncIterator[None]:
    """Hold a cluster's lock during the block. `until` is the deadline for acquiring it, on the event loop's clock."""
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
