"""Builds the command that repairs a corrupt AOF that made a server exit."""

from __future__ import annotations

import re
import shlex
from pathlib import PurePosixPath

from valkey_bootstrap.planning.server_config import DATA_DIR, aof_manifest_path
from valkey_bootstrap.runtimes.base import Record

_CORRUPT_INCR_AOF = re.compile(r"reading the append only file (?P<file>[^\s/]+\.incr\.aof)")


def aof_repair_command(record: Record, node: str, log: str) -> str:
    """Return the command that truncates the corrupt tail of a server's incremental AOF, in backticks.

    The result is "" if `log` names no such file (a corrupt RDB snapshot cannot be repaired) or if the container has no
    volume. The command names the file itself, although the log suggests the manifest: given the manifest,
    `valkey-check-aof` 9.1.0 wrongly reports the snapshot as corrupt and aborts.
    """
    corrupt_files = _CORRUPT_INCR_AOF.findall(log)
    if not corrupt_files or record.spec["ephemeral"]:
        return ""
    file = PurePosixPath(aof_manifest_path(record.spec["settings"])).with_name(corrupt_files[-1])
    binary = record.program_of(node)
    checker = "redis-check-aof" if binary.flavor == "redis" else "valkey-check-aof"
    if record.folder:
        argv = [checker, "--fix", str(PurePosixPath(record.folder, node, file))]
    else:
        docker_run = ["docker", "run", "--rm", "-it", "--volumes-from", node, "--entrypoint", checker, binary.path]
        argv = [*docker_run, "--fix", str(DATA_DIR / file)]
    return f"`{shlex.join(argv)}`"
