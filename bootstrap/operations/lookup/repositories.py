"""Finds the version-controlled repository that contains a path."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

_MARKERS = (".git", ".hg", ".jj")


def current_directory() -> Path | None:
    """Return the working directory, or None if it was deleted."""
    try:
        return Path.cwd()
    except OSError:
        return None


def find_repository(start: Path) -> Path | None:
    return next(filter(is_repository, (start, *start.parents)), None)


def is_repository(directory: Path) -> bool:
    return any(os.path.lexists(directory / marker) for marker in _MARKERS)


def find_other_repository(directory: str) -> str:
    """Return the repository of an existing directory, if this process runs in another one. Worktrees count as one."""
    start = current_directory()
    if start is None or not os.path.lexists(directory):
        return ""
    own, other = find_repository(start), find_repository(Path(directory))
    if own is None or other is None or _find_git_directory(own) == _find_git_directory(other):
        return ""
    return str(other)


def is_same_in_worktrees(first: Path, second: Path) -> bool:
    """Return whether two paths have the same place in worktrees of one Git repository."""
    first_root, second_root = find_repository(first), find_repository(second)
    if first_root is None or second_root is None or first.relative_to(first_root) != second.relative_to(second_root):
        return False
    return _find_git_directory(first_root) == _find_git_directory(second_root)


def _find_git_directory(root: Path) -> Path:
    """In an added worktree, ``.git`` is a file with the line ``gitdir: GIT_DIRECTORY/worktrees/NAME``."""
    marker = root / ".git"
    with suppress(OSError):
        marker = root / os.fsdecode(marker.read_bytes().removeprefix(b"gitdir:").strip())
    directory = marker.resolve()
    return directory.parents[1] if directory.parent.name == "worktrees" else directory
