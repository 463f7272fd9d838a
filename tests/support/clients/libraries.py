"""Commands that write and read keys through third-party client libraries."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from functools import cache
from pathlib import Path

from packaging.version import Version

from tests.support.prerequisites import not_installed, require_binary, skip_or_fail

LIBRARIES = ("redis-py", "valkey-py", "valkey-glide", "ioredis", "iovalkey")
CLIENTS = Path(__file__).parent


@cache
def node_binary() -> str:
    """The path of a Node.js that the client libraries in `CLIENTS` accept. They must be installed."""
    path = require_binary("node", "clients")
    needed = json.loads((CLIENTS / "package.json").read_text())["engines"]["node"].removeprefix(">=")
    version = subprocess.run([path, "--version"], capture_output=True, text=True, timeout=30, check=True).stdout
    if Version(version) < Version(needed):
        not_installed(f"Node.js {needed} or newer", "clients")
    if not (CLIENTS / "node_modules" / "installed").exists():
        skip_or_fail("clients", "no clients for Node.js: scripts/test rest installs them with `npm ci`")
    return path


def round_trip_command(library: str, address: tuple[str, int], prefix: str, keys: int) -> list[str]:
    """The command that writes `prefix:0` and so on through a library, reads them, and prints how many were right."""
    if library in ("ioredis", "iovalkey"):
        argv = [node_binary(), str(CLIENTS / "keys.cjs")]
    else:
        argv = [os.path.realpath(sys.executable), str(CLIENTS / "keys.py")]
    return [*argv, library, address[0], str(address[1]), prefix, str(keys)]


SNIPPETS = ("redis-py", "valkey-py", "glide", "node-redis", "ioredis", "iovalkey")
"""The installed libraries, by their names in `export`."""


def snippet_command(library: str, text: str, python: str = os.path.realpath(sys.executable)) -> list[str]:
    """The command that runs a snippet unchanged. For Node.js, its working directory must be `CLIENTS`."""
    if library in ("node-redis", "ioredis", "iovalkey"):
        return [node_binary(), "-e", text]
    return [python, "-W", "error", "-c", text]


def run_client(argv: list[str], **variables: str) -> str:
    """Run a command with extra environment variables, and return its output. It must exit with 0."""
    path = os.pathsep.join(entry for entry in sys.path if entry)
    env = {**os.environ, "PYTHONPATH": path, **variables}
    result = subprocess.run(argv, capture_output=True, text=True, timeout=90, check=False, env=env, cwd=CLIENTS)
    assert result.returncode == 0, result.stderr
    return result.stdout
