"""Defines the short runs that detect a server binary's capabilities, and performs them for local binaries."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from valkey_bootstrap.data.rdb_format import HEADER_BYTES, format_of

if TYPE_CHECKING:
    import subprocess

TRIAL_SECONDS = 10.0

_POLL_SECONDS = 0.01

LISTENS_NOWHERE = {"port": "0"}
"""Makes a server exit as soon as it has accepted all other settings."""

ACCEPTED = "Configured to not listen anywhere"
"""The message that the server logs in that case."""

WRITES_AT_START = {"port": "0", "unixsocket": "trial.sock", "appendonly": "yes", "rdbcompression": "no"}
"""Makes a server write an empty RDB snapshot on startup, without accepting network connections."""

WRITTEN_FILE = "appendonlydir/appendonly.aof.1.base.rdb"


def await_format(read_beginning: Callable[[], bytes], has_ended: Callable[[], bool]) -> int:
    """Wait until a server has written `PROBE_RDB_FILE`, and return its RDB version, or 0 if it writes no file."""
    deadline = time.monotonic() + TRIAL_SECONDS
    while time.monotonic() < deadline:
        ended = has_ended()
        found = format_of(read_beginning())
        if found or ended:
            return found
        time.sleep(_POLL_SECONDS)
    return 0


def starts_with(program: str, environment: Mapping[str, str], settings: Mapping[str, str]) -> bool:
    """Return whether a local binary accepts these settings."""
    import subprocess

    with _running(program, environment, {**LISTENS_NOWHERE, **settings}) as (process, folder):
        with suppress(subprocess.TimeoutExpired):
            process.wait(TRIAL_SECONDS)
        return ACCEPTED in (folder / "log").read_text(errors="replace")


def written_format(program: str, environment: Mapping[str, str]) -> int:
    """Return the RDB version that a local binary writes, or 0 if it writes no snapshot."""
    with _running(program, environment, WRITES_AT_START) as (process, folder):

        def read_beginning() -> bytes:
            with suppress(FileNotFoundError):
                return (folder / WRITTEN_FILE).read_bytes()[:HEADER_BYTES]
            return b""

        return await_format(read_beginning, lambda: process.poll() is not None)


@contextmanager
def _running(
    program: str, environment: Mapping[str, str], settings: Mapping[str, str]
) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Run a binary in a temporary directory, with its output in the file ``log``. Kill it when the block exits."""
    import subprocess
    import tempfile

    with tempfile.TemporaryDirectory(prefix="valkey-bootstrap-trial-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        config = folder / "trial.conf"
        config.write_text("".join(f"{key} {value}\n" for key, value in settings.items()))
        with (folder / "log").open("wb") as log:
            process = subprocess.Popen(
                [program, str(config)],
                cwd=folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield process, folder
        finally:
            if process.poll() is None:
                # The binary may be a wrapper script that runs the server as a child process.
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
