"""Decides whether `run` checks its command for a cluster, and replaces the layout by one standalone server if so."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from valkey_bootstrap.cli.flag_values import is_from_command_line
from valkey_bootstrap.config.config_file import ConfigFile
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.spec_fields import SENTINEL_FIELDS, SPEC_FLAGS

REPORTS_ENV_VAR = "VALKEY_BOOTSTRAP_REPORTS"
"""Names the directory in which a check collects the reports of nested `run` commands; see `nested_runs.py`."""

_LAYOUT_FIELDS = (
    "name", "mode", "nodes", "primaries", "replicas", "extra_replica_of", "min_primaries", "zones", *SENTINEL_FIELDS,
)  # fmt: skip


def enclosing_check() -> Path | None:
    """Return the directory for reports, if a `run --cluster-compat` has started this process and is still running."""
    directory = os.environ.get(REPORTS_ENV_VAR)
    return Path(directory) if directory and Path(directory).is_dir() else None


def is_checked(flags: Mapping[str, Any], *, is_requested: bool) -> bool:
    """Return whether this `run` checks its server. A nested one that asks for another layout gets that instead."""
    layout = [name for name in _LAYOUT_FIELDS if is_from_command_line(name)]
    if is_requested and layout:
        flag = SPEC_FLAGS.get(layout[0], f"--{layout[0]}")
        raise UsageError(
            f"--cluster-compat cannot be combined with {flag}",
            hint=f"omit {flag}: the check always creates one standalone server",
        )
    return not layout or (layout == ["mode"] and flags["mode"] == "standalone")


def clear_layout(flags: dict[str, Any]) -> None:
    """Drop the layout from environment variables. A mode among them would keep the project's table from applying."""
    flags.update(dict.fromkeys(_LAYOUT_FIELDS))


def use_standalone_server(flags: dict[str, Any]) -> None:
    """Drop the layout from the configuration file. Its server, settings and seed data still apply."""
    config: ConfigFile | None = flags["config"]
    if config is not None:
        flags["config"] = config.without(*_LAYOUT_FIELDS)
    flags["mode"] = "standalone"
