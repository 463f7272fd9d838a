"""Locks a cluster's name with a file lock. The operating system releases it when the command is killed."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from valkey_bootstrap import platforms
from valkey_bootstrap.concurrency import in_thread, run_shielded
from valkey_bootstrap.errors import Conflict, RuntimeUnavailable

if TYPE_CHECKING:
    from filelock import FileLock

ROOT_HINT = "choose another directory with --state-root"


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


def create_state_root(root: Path) -> bool:
    """Create a directory that only its owner can read, and return True. Return False if it already exists."""
    try:
        if root.is_dir():
            return False
        root.mkdir(mode=0o700, parents=True)
    except FileExistsError:
        if root.is_dir():
            return False
        raise RuntimeUnavailable(
            f"cannot store files in {root}: it is not a directory", code="state-root", hint=ROOT_HINT
        ) from None
    except OSError as error:
        raise state_error(root, error) from error
    return True


def check_state_root(root: Path) -> None:
    """Raise `RuntimeUnavailable` if files could not be stored in this directory, without creating it."""
    import tempfile

    existing = next((path for path in (root, *root.parents) if os.path.lexists(path)), root)
    try:
        if sys.platform == "win32":
            # There, `tempfile` would retry endlessly in a directory that denies access.
            os.scandir(existing).close()
        else:
            tempfile.TemporaryFile(dir=os.path.realpath(existing)).close()
    except OSError as error:
        error.filename = root
        raise state_error(root, error) from error


def state_error(path: Path, error: OSError) -> RuntimeUnavailable:
    """Return the error for a state directory that cannot be read or written."""
    failed_path = Path(error.filename or path)
    reason = (error.strerror or str(error)).lower()
    hint = ROOT_HINT
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        hint = f"free some space on this disk, and run the same command again; or for a new cluster, {ROOT_HINT}"
    if isinstance(error, PermissionError):
        existing = next(candidate for candidate in (failed_path, *failed_path.parents) if os.access(candidate, os.F_OK))
        owner = existing.stat().st_uid
        user = platforms.user_id()
        if owner != user:
            reason = f"{existing} is owned by user {owner}, but this command is running as user {user}"
            hint = (
                f"{ROOT_HINT}; or make user {user} the owner of this one; or for a container: `docker run --user "
                f"{owner}`, in Kubernetes `fsGroup: {user}`"
            )
    return RuntimeUnavailable(f"cannot store files in {failed_path}: {reason}", code="state-root", hint=hint)


@contextmanager
def state_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise state_error(path, error) from error


def cluster_deleted_error(name: str) -> RuntimeUnavailable:
    return RuntimeUnavailable(
        f'the cluster "{name}" was deleted while this command was working on it',
        code="not-prepared",
        hint="run the same command again",
    )


def default_state_root() -> Path:
    """Return the user's state directory, for example ``~/.local/state/valkey-bootstrap``."""
    import platformdirs

    return Path(platformdirs.user_state_dir("valkey-bootstrap", appauthor=False))


def resolve_state_root(root: str | os.PathLike[str] | None) -> Path:
    """Return the state directory as an absolute path, or the default directory if `root` is None."""
    if root is None:
        return default_state_root()
    return Path(root).expanduser().absolute()
