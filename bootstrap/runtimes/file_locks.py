"""Locks a cluster's name with a file lock. The operating system releases it when the command is killed."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from valkey_bootstrap import platforms
from valkey_bootstrap.concurrency import in_thread, run_shielded
from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.runtimes.state_root import create_state_root, default_state_root, state_error

if TYPE_CHECKING:
    from filelock import FileLock


@asynccontextmanager
async def cluster_file_lock(root: Path, file: str, name: str) -> AsyncIterator[None]:
    """Hold the lock on a cluster's name for the duration of the block.

    The lock file is removed afterwards. An empty `root` is also removed if this call created it or it is the default.
    """
    # A cancelled call returns nothing, even if its thread acquired the lock, so the thread appends it to this list.
    held: list[tuple[FileLock, bool]] = []
    try:
        await in_thread(lambda: held.append(_acquire(root, file, name)))
        yield
    finally:
        for lock, created_root in held:
            await run_shielded(partial(in_thread, _release, lock, root, created_root=created_root))


def _acquire(root: Path, file: str, name: str) -> tuple[FileLock, bool]:
    from filelock import FileLock, Timeout

    created_root = create_state_root(root)
    lock = FileLock(root / file, thread_local=False)
    try:
        lock.acquire(blocking=False)
    except Timeout:
        raise Conflict(
            f'another command is working on the cluster "{name}"',
            code="busy",
            hint="run the same command again when the other one finishes",
        ) from None
    except OSError as error:
        raise state_error(root, error) from error
    return lock, created_root


def _release(lock: FileLock, root: Path, *, created_root: bool) -> None:
    if not lock.is_locked:
        return  # an earlier call released it, and another command may have the file by now
    platforms.release_and_remove(lock)
    if created_root or root == default_state_root():
        # `rmdir` fails if the directory is not empty, for example if it contains a cluster.
        with suppress(OSError):
            root.rmdir()
