"""Runs a command as a child process, and measures its wall time, CPU time and memory."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

_PEAK = re.compile(r"VmHWM:\s+(\d+) kB")
_ERROR = re.compile(r"^error:|\[ERR\]")
POLL_SECONDS = 0.005
"""The polling interval for the command's exit status and memory usage."""


class MeasuredProcess:
    """A command whose output goes to files.

    ``began`` and ``ended`` are its start and exit times (`time.monotonic`). ``ended`` is None while it runs.
    ``began_at`` is the start in seconds since the epoch. ``created`` is the start as the OS reports it, and can be
    compared with that of other processes. After it exits, ``code`` is the exit code, negative for a signal, and
    ``cpu_seconds`` is the CPU time, including child processes.

    ``peak_kib`` is the peak memory usage. Without ``/proc`` it comes from rusage, which never reports less than the
    memory of the parent process (``exec_mmap`` in Linux's exec.c).

    Args:
        arguments: the command line.
        environment: the command's complete environment.
        directory: where the files ``stdout`` and ``stderr`` are written.
    """

    def __init__(self, arguments: Sequence[str], environment: Mapping[str, str], directory: Path) -> None:
        self.stdout, self.stderr = directory / "stdout", directory / "stderr"
        self.ended: float | None = None
        self.code: int | None = None
        self.cpu_seconds = 0.0
        self.peak_kib = 0
        with self.stdout.open("wb") as out, self.stderr.open("wb") as err:
            self.began_at = time.time()
            self.began = time.monotonic()
            self._process = subprocess.Popen(
                arguments, stdin=subprocess.DEVNULL, stdout=out, stderr=err, env=environment
            )
        self.created = psutil.Process(self._process.pid).create_time()
        self._status = Path(f"/proc/{self._process.pid}/status")
        self._waiter = threading.Thread(target=self._wait, daemon=True)
        self._waiter.start()

    def join(self, seconds: float) -> None:
        """Wait up to `seconds` for the command to exit."""
        self._waiter.join(seconds)

    def stop(self) -> None:
        """Kill the command if it is still running, and wait for it to exit."""
        if self.ended is None:
            self._process.kill()
        self._waiter.join()

    def complaint(self) -> str:
        """Return the first printed line with an error, otherwise the last line; "" if nothing was printed."""
        outputs = [file.read_text(errors="replace").strip() for file in (self.stdout, self.stderr)]
        lines = [line for text in outputs for line in text.splitlines()]
        return next((line for line in lines if _ERROR.search(line)), lines[-1] if lines else "")

    def _wait(self) -> None:
        while True:
            self._update_peak()
            pid, status, usage = os.wait4(self._process.pid, os.WNOHANG)
            if pid:
                break
            time.sleep(POLL_SECONDS)
        ended = time.monotonic()
        self.cpu_seconds = round(usage.ru_utime + usage.ru_stime, 3)
        self.peak_kib = self.peak_kib or usage.ru_maxrss // (1024 if sys.platform == "darwin" else 1)
        # `wait4` has collected the exit status, so Popen must not wait for the process again.
        self.code = self._process.returncode = os.waitstatus_to_exitcode(status)
        self.ended = ended

    def _update_peak(self) -> None:
        try:
            match = _PEAK.search(self._status.read_text())
        except OSError:
            return
        if match:
            self.peak_kib = max(self.peak_kib, int(match[1]))
