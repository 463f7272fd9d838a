"""Stores the secret files of a cluster in a directory that only the user can access."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from valkey_bootstrap.planning.spec_fields import StateRoot
from valkey_bootstrap.runtimes import daemons
from valkey_bootstrap.runtimes.base import Secrets
from valkey_bootstrap.runtimes.state_root import create_state_root, resolve_state_root, state_error, state_errors

SECRETS_DIR = "secrets"


def container_secrets_dir(root: Path, engine_id: str, cluster: str) -> Path:
    """Return where the secrets of containers are stored. Another engine may have a cluster of the same name."""
    return root / f".{engine_id}-{cluster}.{SECRETS_DIR}"


def has_container_secrets(state_root: StateRoot, pattern: str) -> bool:
    """Return whether secrets may be stored for containers in any engine. `pattern` is a cluster's name, or a glob."""
    root = resolve_state_root(state_root)
    try:
        return any(root.glob(container_secrets_dir(root, "*", pattern).name))
    except OSError:
        return False  # as in `read_secret_files`


def write_secret_files(directory: Path, files: Mapping[str, bytes]) -> None:
    if not files:
        return
    create_state_root(directory.parent)
    with state_errors(directory):
        directory.mkdir(mode=0o700, exist_ok=True)
        for name, content in files.items():
            # Replace each file atomically, in case the command is killed.
            daemons.write_private(directory / f".{name}", content)
            (directory / f".{name}").replace(directory / name)


def read_secret_files(directory: Path) -> Secrets:
    """Read the secrets in a directory. The result is empty if it does not exist or belongs to another user."""
    try:
        files = {path.name: path.read_bytes() for path in directory.iterdir() if not path.name.startswith(".")}
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return Secrets()
    except OSError as error:
        raise state_error(directory, error) from error
    return Secrets(str(directory), files)


def remove_secret_files(directory: Path) -> None:
    """Remove the directory and its files, and also its parent if that becomes empty."""
    if directory.exists():
        shutil.rmtree(directory, ignore_errors=True)
        with suppress(OSError):
            directory.parent.rmdir()
