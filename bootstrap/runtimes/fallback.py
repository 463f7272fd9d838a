"""Decides whether the runtime ``auto`` may go on without the container engine, and explains why it does."""

from __future__ import annotations

import os
import shutil
from importlib.util import find_spec
from typing import NamedTuple

from valkey_bootstrap import platforms
from valkey_bootstrap.errors import RuntimeUnavailable


class SkippedEngine(NamedTuple):
    """Why an installed engine is not used, and what the user can do about it."""

    problem: str
    remedy: str


def can_be_skipped(error: RuntimeUnavailable) -> bool:
    """Return whether there is no engine, or only the default one, which this user may not use.

    Any other failure remains an error, because falling back to local processes would hide it.
    """
    if error.code == "engine-permission" and platforms.has_local_processes():
        from valkey_bootstrap.runtimes.engine.connection import is_default_engine

        return is_default_engine()
    return error.code == "no-engine"


def describe_skipped_engine(error: RuntimeUnavailable) -> SkippedEngine | None:
    """Explain an error that `can_be_skipped`. Return None if Docker or its SDK is not installed."""
    if error.code == "engine-permission":
        return SkippedEngine("no permission to use Docker", platforms.ENGINE_ACCESS_HINT)
    if shutil.which("docker") is None or find_spec("docker") is None:
        return None
    location = " at DOCKER_HOST" if os.environ.get("DOCKER_HOST") else ""
    return SkippedEngine(f"Docker is not running{location}", "start Docker")
