"""Stores the secret files of a cluster in a directory that only the user can access."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from valkey_bootstrap.runtimes import daemons
from valkey_bootstrap.runtimes.base import Secrets
from valkey_bootstrap.runtimes.file_locks import make_root, state_error, state_errors

FOLDER = "secrets"


def store_files(folder: Path, files: Mapping[str, bytes]) -> None:
    if not files:
        return
    make_root(folder.parent)
    with state_errors(folder):
        folder.mkdir(mode=0o700, exist_ok=True)
        for name, content in files.items():
            # Replace each file atomically, in case the command is killed.
            daemons.write_private(folder / f".{name}", content)
            (folder / f".{name}").replace(folder / name)


def stored_files(folder: Path) -> Secrets:
    """Read the secrets in a directory. The result is empty if it does not exist or belongs to another user."""
    try:
        files = {path.name: path.read_bytes() for path in folder.iterdir() if not path.name.startswith(".")}
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return Secrets()
    except OSError as error:
        raise state_error(folder, error) from error
    return Secrets(str(folder), files)


def remove_files(folder: Path) -> None:
    """Remove the directory and its files, and also its parent if that becomes empty."""
    if folder.exists():
        shutil.rmtree(folder, ignore_errors=True)
        with suppress(OSError):
            folder.parent.rmdir()
