"""Finds the project's configuration: the nearest ``pyproject.toml`` that has ``[tool.valkey-bootstrap]``."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable
from pathlib import Path

from valkey_bootstrap import platforms
from valkey_bootstrap.config.config_file import PYPROJECT, ConfigFile
from valkey_bootstrap.config.input_files import read_text
from valkey_bootstrap.errors import UsageError

_REPOSITORY_MARKERS = (".git", ".hg", ".jj")
_ROOT_UID = 0

_TABLE_HEADER = r"""(?m)^\s*\[\s*tool\s*\.\s*["']?valkey[-_]bootstrap["']?\s*[.\]]"""


def find_project_config(start: Path, warn: Callable[[str], None]) -> ConfigFile | None:
    """Search `start` and its parents, up to the root of the repository."""
    for directory in (start, *start.parents):
        file = directory / PYPROJECT
        if _has_table(file):
            if _is_trusted(file):
                return ConfigFile.read(file)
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
    except tomllib.TOMLDecodeError:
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
