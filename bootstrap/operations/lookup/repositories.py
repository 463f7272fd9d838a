"""Finds the root of the version-controlled repository that contains a directory."""

from __future__ import annotations

import os
from pathlib import Path

_MARKERS = (".git", ".hg", ".jj")


def find_repository(start: Path) -> Path | None:
    return next(filter(is_repository, (start, *start.parents)), None)


def is_repository(directory: Path) -> bool:
    return any(os.path.lexists(directory / marker) for marker in _MARKERS)
