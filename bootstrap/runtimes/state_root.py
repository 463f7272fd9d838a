"""Finds, creates and checks the state directory, and explains errors in it."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from valkey_bootstrap import platforms
from valkey_bootstrap.errors import RuntimeUnavailable

_IN_CONTAINERS = ".in-containers"

ROOT_HINT = "choose another directory with --state-root"


def default_state_root() -> Path:
    """Return the user's state directory, for example ``~/.local/state/valkey-bootstrap``."""
    import platformdirs

    return Path(platformdirs.user_state_dir("valkey-bootstrap", appauthor=False))


def resolve_state_root(root: str | os.PathLike[str] | None) -> Path:
    """Return the state directory as an absolute path, or the default directory if `root` is None."""
    if root is None:
        return default_state_root()
    return Path(root).expanduser().absolute()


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


def mark_in_containers(root: Path, cluster: str) -> None:
    """Leave a file that tells of a cluster while the engine, which has its record, is down."""
    with suppress(RuntimeUnavailable, OSError):  # containers work without a state directory
        create_state_root(root)
        (root / f".{cluster}{_IN_CONTAINERS}").touch()


def store_record_copy(root: Path, cluster: str, record: str) -> None:
    """Write a changed record to that file, if the cluster has one. `docker volume prune --all` removes the original."""
    from valkey_bootstrap.runtimes.daemons import replace_private

    path = root / f".{cluster}{_IN_CONTAINERS}"
    with suppress(OSError):
        if path.exists():
            replace_private(path, record.encode())


def read_record_copy(root: Path, cluster: str) -> str:
    """Return the record in that file, or "". It may belong to an earlier cluster of the same name."""
    with suppress(OSError):
        return (root / f".{cluster}{_IN_CONTAINERS}").read_text(encoding="utf-8", errors="replace")
    return ""


def unmark_in_containers(root: Path, cluster: str) -> None:
    """Remove that file, and also the state directory if it becomes empty."""
    with suppress(OSError):
        (root / f".{cluster}{_IN_CONTAINERS}").unlink()
        root.rmdir()


def find_marked(root: str | os.PathLike[str] | None, pattern: str) -> list[str]:
    """Return the names of the clusters that have that file, and match a glob."""
    with suppress(OSError):
        return sorted(path.stem[1:] for path in resolve_state_root(root).glob(f".{pattern}{_IN_CONTAINERS}"))
    return []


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
