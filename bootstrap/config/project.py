"""Finds the project's configuration: the nearest ``pyproject.toml`` that has ``[tool.valkey-bootstrap]``."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable
from pathlib import Path

from valkey_bootstrap import platforms
from valkey_bootstrap.config.config_file import PYPROJECT, ConfigFile, read_project_name
from valkey_bootstrap.config.input_files import read_text
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.cluster_query import Project

_REPOSITORY_MARKERS = (".git", ".hg", ".jj")
_ROOT_UID = 0

_TABLE_HEADER = r"""(?m)^\s*\[\s*tool\s*\.\s*["']?valkey[-_]bootstrap["']?\s*[.\]]"""


def find_project_config(start: Path, warn: Callable[[str], None]) -> ConfigFile | None:
    """Return the table of the project that contains a directory."""
    file = _find_project_file(start, warn)
    return ConfigFile.read(file) if file else None


def find_named_project(warn: Callable[[str], None]) -> Project | None:
    """Return the project of the working directory, if its table has a `name`. No other field has to be valid."""
    try:
        file = _find_project_file(Path.cwd())
    except OSError:
        return None  # the working directory was deleted
    if file is None:
        return None
    try:
        name = read_project_name(file)
    except UsageError as error:
        warn(f"ignoring the project, so this may use another project's cluster: {error.message}")
        return None
    if name is None:
        return None
    return Project(name, contains=lambda directory: _is_in_project(Path(directory), file))


def _is_in_project(directory: Path, file: Path) -> bool:
    """A subdirectory with its own table or repository is another project."""
    return directory.is_relative_to(file.parent) and _find_project_file(directory) == file


def _find_project_file(start: Path, warn: Callable[[str], None] | None = None) -> Path | None:
    """Search `start` and its parents, up to the root of the repository."""
    for directory in (start, *start.parents):
        file = directory / PYPROJECT
        if _has_table(file):
            if _is_trusted(file):
                return file
            if warn is not None:
                warn(f"`{file}` is ignored because it is owned by another user")
        if any(os.path.lexists(directory / marker) for marker in _REPOSITORY_MARKERS):
            break
    return None


def _has_table(file: Path) -> bool:
    """Return whether a file is meant to configure this tool. Errors in any other file do not concern it."""
    if not os.path.isfile(file):  # noqa: PTH113 - `Path` raises an error in a directory without permissions
        return False
    try:
        text = read_text(file, code="bad-config")
    except UsageError:
        return False
    if "bootstrap" not in text:
        return False
    import tomllib

    try:
        tools = tomllib.loads(text).get("tool")
    except (ValueError, RecursionError):
        return re.search(_TABLE_HEADER, text) is not None
    # The misspelled name counts, so that reading the file reports it.
    return isinstance(tools, dict) and ("valkey-bootstrap" in tools or "valkey_bootstrap" in tools)


def _is_trusted(file: Path) -> bool:
    """The table can name a binary to run, and anyone can create a file or a link in a directory such as /tmp."""
    return {file.lstat().st_uid, file.stat().st_uid} <= {platforms.user_id(), _ROOT_UID}


def refuse_insecure(config: ConfigFile, flag: str) -> None:
    """Raise `UsageError` if a file that the user did not name with `flag` would open ports without a password."""
    if config.fields.get("insecure", False) is not False:
        raise UsageError(
            f"{config.label} sets `insecure`, which is only accepted from a file that you pass explicitly",
            code="bad-config",
            hint=f"to let other machines connect without a password, pass {flag} {shlex.quote(str(config.path))}",
        )
