"""Runs commands from the CLI's output or the documentation, as if a user pasted them into a shell."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.commands import prefork

SECONDS = 360

_PLAIN_CALL = re.compile(r"(?:valkey-bootstrap|python -m valkey_bootstrap) ((?:[\w ./:=,@+-]|'[^']*')*)")
"""A CLI invocation that needs only word splitting and quote removal from a shell."""


def run_line(
    line: str, *, env: Mapping[str, str], cwd: Path, inside: Sequence[str] = ()
) -> subprocess.CompletedProcess[str]:
    """Run a line to completion. The result's `stdout` holds everything that a terminal would show.

    A plain CLI invocation is forked, which saves half a second of imports.

    Args:
        inside: a command prefix that enters another network namespace.
    """
    call = _PLAIN_CALL.fullmatch(line)
    if call is None:
        argv = [*inside, "bash", "-c", f"exec 2>&1; {line}"]
        return subprocess.run(argv, env=env, cwd=cwd, stdout=subprocess.PIPE, text=True, timeout=SECONDS, check=False)
    network, _ = prefork.split_network(inside)
    argv = [*prefork.COMMAND, *shlex.split(call[1])]
    with prefork.ForkedProcess(argv, env=env, cwd=cwd, network=network, merged=True) as process:
        _, output = process.communicate(timeout=SECONDS)
    return subprocess.CompletedProcess(line, process.returncode, output)
