"""Writes the command that repairs the append-only file over which a server has stopped."""

from __future__ import annotations

import re
import shlex
from pathlib import PurePosixPath

from valkey_bootstrap.planning.configuration import DATA_FOLDER, append_only_index
from valkey_bootstrap.runtimes.base import Record

_DAMAGED_WRITES = re.compile(r"reading the append only file (?P<file>[^\s/]+\.incr\.aof)")


def file_repair_command(record: Record, node: str, log: str) -> str:
    """Return the command that cuts off the damaged end of a server's writes, in backticks.

    It is "" if the `log` names no such file, since a damaged snapshot cannot be repaired, and for a container without a
    volume. The command names the file itself. Given the manifest, as the log advises, `valkey-check-aof` 9.1.0 takes
    the snapshot for damaged, and gives up.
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
