"""Refuses to answer `create` or `serve` with an existing cluster whose data is not what the command asks for."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.lookup.repositories import find_repository
from valkey_bootstrap.operations.state.cluster_state import loading_command
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.runtimes.owners import is_kept
from valkey_bootstrap.text import listing


def refuse_orphan(record: Record) -> None:
    """Raise `Conflict` for an orphan. It has the data of a test, and a later test run may empty or delete it."""
    if not record.orphan:
        return
    name = record.name
    hint = f"delete it, and try again: `valkey-bootstrap delete {name}`"
    if is_kept(name):
        message = f'"{name}" is kept for reuse, and the next test run empties it'
        hint = "choose another name"
    else:
        message = f'"{name}" is an orphan, left behind with its data by a killed `run`, test or application'
        hint += f"; or keep it with that data: `valkey-bootstrap start {name}`"
    raise Conflict(message, code="orphan", hint=hint)


def require_same_seed_data(record: Record, sources: Sequence[str]) -> None:
    """Raise `Conflict` unless a cluster was created from these sources, which are full names. It reads files."""
    recorded = record.sources
    if recorded is None:
        return
    if len(recorded) == len(sources) and all(
        _is_same_source(old, new, record.working_directory) for old, new in zip(recorded, sources, strict=True)
    ):
        return
    name = record.name
    origin = f"from {listing(recorded)}" if recorded else "without seed data"
    raise Conflict(
        f'the {record.discovery.noun} "{name}" exists, but was created {origin}, not from {listing(sources)}',
        code="spec-differs",
        hint=f"replace its keys once: `{loading_command('reset', name, sources)}`; or to change its seed data"
        f" permanently, delete it and try again: `valkey-bootstrap delete {name}`; or start it unchanged:"
        f" `valkey-bootstrap start {name}`",
    )


def _is_same_source(old: str, new: str, created_in: str) -> bool:
    """Compare the names of two sources, but not their contents, which change with the project."""
    from valkey_bootstrap.operations.lifecycle.seed_data import is_pipe

    # Case 1: the names are equal, or both are pipes, whose names say nothing.
    if old == new or (is_pipe(old) and is_pipe(new)):
        return True

    # Case 2: one is a server, or the files have different names.
    old_root, new_root = Path(old), Path(new)
    if not (old_root.is_absolute() and new_root.is_absolute()) or old_root.name != new_root.name:
        return False

    # Without their common end, the paths would be the roots of two checkouts.
    while old_root.name and old_root.name == new_root.name:
        old_root, new_root = old_root.parent, new_root.parent
    is_gone = not os.path.lexists(old_root)
    was_inside = not created_in or Path(created_in).is_relative_to(old_root)

    # Case 3: these are directories of one repository, unless the old one was a worktree that has been removed.
    repository = find_repository(new_root)
    if repository is not None and repository == find_repository(old_root):
        return is_gone and was_inside

    # Case 4: the cluster was created in a checkout that has moved, or this command runs in a second one.
    if was_inside:
        return is_gone or Path(working_directory()).is_relative_to(new_root)

    # Case 5: it was created elsewhere, so only a repository shows that this is a moved checkout.
    return is_gone and new_root == repository


def working_directory() -> str:
    try:
        return str(Path.cwd())
    except OSError:
        return ""  # it was deleted
