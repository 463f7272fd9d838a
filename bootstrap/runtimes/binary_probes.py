"""Defines the short runs that detect a server binary's capabilities, and performs them for local binaries."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from valkey_bootstrap import clock, platforms
from valkey_bootstrap.data.rdb_format import HEADER_BYTES, parse_rdb_version

if TYPE_CHECKING:
    import subprocess

PROBE_SECONDS = 10.0

_POLL_SECONDS = 0.01

NO_LISTEN_SETTINGS = {"port": "0"}
"""Makes a server exit as soon as it has accepted all other settings."""

NO_LISTEN_MESSAGE = "Configured to not listen anywhere"
"""The message that the server logs in that case."""

WRITE_RDB_SETTINGS = {"port": "0", "unixsocket": "trial.sock", "appendonly": "yes", "rdbcompression": "no"}
"""Makes a server write an empty RDB snapshot on startup, without accepting network connections."""

PROBE_RDB_FILE = "appendonlydir/appendonly.aof.1.base.rdb"


def wait_for_rdb_version(read_header: Callable[[], bytes], has_exited: Callable[[], bool]) -> int:
    """Wait until a server has written `PROBE_RDB_FILE`, and return its RDB version, or 0 if it writes no file."""
    deadline = clock.monotonic() + PROBE_SECONDS
    while clock.monotonic() < deadline:
        exited = has_exited()
        version = parse_rdb_version(read_header())
        if version or exited:
            return version
        time.sleep(_POLL_SECONDS)
    return 0


def accepts_settings(binary: str, environment: Mapping[str, str], settings: Mapping[str, str]) -> bool:
    """Return whether a local binary accepts these settings."""
    with _run_probe(binary, environment, {**NO_LISTEN_SETTINGS, **settings}) as (process, directory):
        deadline = clock.monotonic() + PROBE_SECONDS
        while process.poll() is None and clock.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        return NO_LISTEN_MESSAGE in (directory / "log").read_text(errors="replace")


def probe_rdb_version(binary: str, environment: Mapping[str, str]) -> int:
    """Return the RDB version that a local binary writes, or 0 if it writes no snapshot."""
    with _run_probe(binary, environment, WRITE_RDB_SETTINGS) as (process, directory):

        def read_header() -> bytes:
            with suppress(FileNotFoundError):
                return (directory / PROBE_RDB_FILE).read_bytes()[:HEADER_BYTES]
            return b""

        return wait_for_rdb_version(read_header, lambda: process.poll() is not None)


@contextmanager
def _run_probe(
    binary: str, environment: Mapping[str, str], settings: Mapping[str, str]
) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Run a binary in a temporary directory, with its output in the file ``log``. Kill it when the block exits."""
    import subprocess
    import tempfile

    with tempfile.TemporaryDirectory(prefix="valkey-bootstrap-trial-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        config = directory / "trial.conf"
        config.write_text("".join(f"{key} {value}\n" for key, value in settings.items()))
        with (directory / "log").open("wb") as log:
            process = subprocess.Popen(
                [binary, str(config)],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield process, directory
        finally:
            if process.poll() is None:
                # The binary may be a wrapper script that runs the server as a child process.
                platforms.kill_process_group(process.pid)
                process.wait()
