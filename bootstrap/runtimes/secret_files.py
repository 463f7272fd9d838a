"""Stores the secret files of a cluster in a folder that only the user can open."""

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
            # Each file is replaced in one step: if the command is killed, the old or the new file remains.
            daemons.write_private(folder / f".{name}", content)
            (folder / f".{name}").replace(folder / name)


def stored_files(folder: Path) -> Secrets:
    """Return the files in a folder. Return none if the folder does not exist or belongs to another user."""
    try:
        files = {path.name: path.read_bytes() for path in folder.iterdir() if not path.name.startswith(".")}
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return Secrets()
    except OSError as error:
        raise state_error(folder, error) from error
    return Secrets(str(folder), files)


def remove_files(folder: Path) -> None:
    """Remove the folder with its files. Remove the folder above too if it is empty then."""
    if folder.exists():
        shutil.rmtree(folder, ignore_errors=True)
        with suppress(OSError):
            folder.parent.rmdir()
