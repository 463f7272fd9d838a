"""Replaces the standard streams: to handle failures to write, or to capture the output of a command."""

from __future__ import annotations

import errno
import io
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, TextIO

from valkey_bootstrap import platforms
from valkey_bootstrap.cli.context import Exit
from valkey_bootstrap.errors import BootstrapError, UsageError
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
    sys.stderr = _text_stream(sys.stderr, _FailSafeFile(stderr_fd, _ignore_error))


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


def _ignore_error(_error: OSError) -> None:
    pass


def _on_stdout_error(error: OSError) -> None:
    if platforms.is_broken_pipe(error):
        # The reader has read enough, as in `| head`.
        raise Exit(0)
    reason = mid_sentence(error.strerror or str(error))
    if error.errno == errno.EBADF:
        reason = "it is closed"
    raise BootstrapError(f"the result cannot be written to stdout: {reason}", code="result-lost") from error


def discard_stdout() -> None:
    """Drop all further output, including what is still buffered."""
    with Path(os.devnull).open("wb") as null:
        os.dup2(null.fileno(), sys.stdout.fileno())


@dataclass(slots=True)
class CapturedOutput:
    stdout: str = ""
    stderr: str = ""


@contextmanager
def capture_output() -> Iterator[CapturedOutput]:
    """Give the block an empty stdin, and capture stdout and stderr as UTF-8. The result is filled in at the end.

    The descriptors are replaced too, since child processes and paths such as /dev/stdin use them.
    """
    output = CapturedOutput()
    with _temporary_file() as stdout, _temporary_file() as stderr, Path(os.devnull).open("rb") as stdin:
        with _redirect("stdin", stdin), _redirect("stdout", stdout), _redirect("stderr", stderr):
            yield output
        output.stdout = _read_text(stdout)
        output.stderr = _read_text(stderr)


def _temporary_file() -> IO[bytes]:
    import tempfile

    try:
        return tempfile.TemporaryFile("a+b")
    except OSError as error:
        message = f"cannot create a temporary file for the output: {mid_sentence(error.strerror or str(error))}"
        raise UsageError(message, code="bad-folder", hint="set TMPDIR to a writable directory") from error


@contextmanager
def _redirect(name: str, file: IO[bytes]) -> Iterator[None]:
    """Point the descriptor of the standard stream `name` at a file, and give `sys` a new stream for it."""
    descriptor = ("stdin", "stdout", "stderr").index(name)
    buffer: io.BufferedReader | io.BufferedWriter
    with ExitStack() as stack:
        original = os.dup(descriptor)
        stack.callback(os.close, original)
        stack.callback(os.dup2, original, descriptor)
        stack.callback(setattr, sys, name, getattr(sys, name))
        os.dup2(file.fileno(), descriptor)
        if name == "stdin":
            buffer = io.BufferedReader(io.FileIO(descriptor, closefd=False))
        else:
            on_error = _on_stdout_error if name == "stdout" else _ignore_error
            buffer = io.BufferedWriter(_FailSafeFile(descriptor, on_error))
        stream = io.TextIOWrapper(buffer, encoding="utf-8", errors="backslashreplace", newline="\n")
        setattr(sys, name, stack.enter_context(stream))
        yield


def _read_text(file: IO[bytes]) -> str:
    file.seek(0)
    return file.read().decode(errors="replace")
