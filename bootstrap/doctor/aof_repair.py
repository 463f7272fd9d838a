"""Builds the command that repairs a corrupt AOF that made a server exit."""

from __future__ import annotations

import re
import shlex
from pathlib import PurePosixPath

from valkey_bootstrap.planning.configuration import DATA_FOLDER, append_only_index
from valkey_bootstrap.runtimes.base import Record

_DAMAGED_WRITES = re.compile(r"reading the append only file (?P<file>[^\s/]+\.incr\.aof)")


def file_repair_command(record: Record, node: str, log: str) -> str:
    """Return the command that truncates the corrupt tail of a server's incremental AOF, in backticks.

    The result is "" if `log` names no such file (a corrupt RDB snapshot cannot be repaired) or if the container has no
    volume. The command names the file itself, although the log suggests the manifest: given the manifest,
    `valkey-check-aof` 9.1.0 wrongly reports the snapshot as corrupt and aborts.
    """
    damaged = _DAMAGED_WRITES.findall(log)
    if not damaged or record.spec.get("ephemeral"):
        return ""
    file = PurePosixPath(append_only_index(record.spec["settings"])).with_name(damaged[-1])
    program = record.program_of(node)
    checker = "redis-check-aof" if program.flavor == "redis" else "valkey-check-aof"
    if record.folder:
        words = [checker, "--fix", str(PurePosixPath(record.folder, node, file))]
    else:
        container = ["docker", "run", "--rm", "-it", "--volumes-from", node, "--entrypoint", checker, program.path]
        words = [*container, "--fix", str(DATA_FOLDER / file)]
    return f"`{shlex.join(words)}`"
