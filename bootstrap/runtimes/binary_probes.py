"""Says how a server program is run for a moment to learn what it can do, and runs local programs so."""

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
"""With this, a server ends by itself as soon as it has accepted all other settings."""

ACCEPTED = "Configured to not listen anywhere"
"""What it logs then."""

WRITES_AT_START = {"port": "0", "unixsocket": "trial.sock", "appendonly": "yes", "rdbcompression": "no"}
"""With these settings, a server writes an empty snapshot, and no client of the network can connect."""

WRITTEN_FILE = "appendonlydir/appendonly.aof.1.base.rdb"


def await_format(read_beginning: Callable[[], bytes], has_ended: Callable[[], bool]) -> int:
    """Wait until a server has written `WRITTEN_FILE`, and return its format. Return 0 if it writes none."""
    deadline = time.monotonic() + TRIAL_SECONDS
    while time.monotonic() < deadline:
        ended = has_ended()
        found = format_of(read_beginning())
        if found or ended:
            return found
        time.sleep(_POLL_SECONDS)
    return 0


def starts_with(program: str, environment: Mapping[str, str], settings: Mapping[str, str]) -> bool:
    """Return whether a local program accepts these settings."""
    import subprocess

    with _running(program, environment, {**LISTENS_NOWHERE, **settings}) as (process, folder):
        with suppress(subprocess.TimeoutExpired):
            process.wait(TRIAL_SECONDS)
        return ACCEPTED in (folder / "log").read_text(errors="replace")


def written_format(program: str, environment: Mapping[str, str]) -> int:
    """Return the format of the snapshots of a local program, 0 if it writes none."""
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
    """Run a program in a temporary folder, with its output in the file ``log``. Kill it at the end of the block."""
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
                # The program may be a script, with the server as its child.
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
