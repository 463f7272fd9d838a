"""Handles failures to write to stdout or stderr."""

from __future__ import annotations

import errno
import io
import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, TextIO

from valkey_bootstrap import platforms
from valkey_bootstrap.cli.context import Exit
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.text import mid_sentence

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


def wrap_std_streams() -> None:
    """Replace `sys.stdout` and `sys.stderr` with streams that never abort a command midway.

    - stderr is informational. If a write fails, the output is dropped and the command continues.
    - stdout receives the result after the work is done. If a write fails, the command exits with an error.
    - Characters that a stream cannot encode are escaped.
    """
    # The order matters, since a new file gets the lowest free descriptor.
    _reserve_descriptor(sys.stdin)
    stdout_fd = _reserve_descriptor(sys.stdout)
    stderr_fd = _reserve_descriptor(sys.stderr)
    sys.stdout = _text_stream(sys.stdout, _FailSafeFile(stdout_fd, _on_stdout_error))
    sys.stderr = _text_stream(sys.stderr, _FailSafeFile(stderr_fd, lambda _: None))


def _reserve_descriptor(stream: TextIO | None) -> int:
    """Return the descriptor of a standard stream, and open it if it is closed."""
    if stream is not None:
        return stream.fileno()
    # A stream is None if its descriptor was closed at startup. Opening a file reserves that descriptor. Otherwise the
    # next server socket would get it, and would receive this process's output. The file is read-only, so that writes to
    # it fail.
    return os.open(os.devnull, os.O_RDONLY)


class _FailSafeFile(io.FileIO):
    """A file that discards all output after a write has failed.

    Python flushes both streams again at exit. If that failed too, it would change the exit code.

    Args:
        on_error: called with the error of the failed write. It may raise an exception to abort the command.
    """

    def __init__(self, descriptor: int, on_error: Callable[[OSError], None]) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._on_error = on_error
        self._broken = False

    def write(self, data: ReadableBuffer, /) -> int:
        if not self._broken:
            try:
                return super().write(data)
            except OSError as error:
                self._broken = True
                self._on_error(error)
        return memoryview(data).nbytes


def _text_stream(original: TextIO | None, output: _FailSafeFile) -> TextIO:
    """Return a text stream with the encoding and buffering of the one that it replaces."""
    if isinstance(original, io.TextIOWrapper) and platforms.prepare_windows_console(original):
        # Only Python's own stream writes Unicode to the console. Bytes would be decoded with its legacy code page.
        original.reconfigure(errors="backslashreplace")
        return original
    return io.TextIOWrapper(
        io.BufferedWriter(output),
        encoding=getattr(original, "encoding", None),
        errors="backslashreplace",
        newline="\n",
        line_buffering=getattr(original, "line_buffering", False),
    )


def _on_stdout_error(error: OSError) -> None:
    if platforms.is_broken_pipe(error):
        # The reader has read enough, as in `| head`.
        raise Exit(0)
    reason = mid_sentence(error.strerror or str(error))
    if error.errno == errno.EBADF:
        reason = "it is closed"
    raise BootstrapError(f"the result cannot be written to stdout: {reason}", code="result-lost") from error
