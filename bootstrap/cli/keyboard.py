"""Reads key presses while a screen is open."""

from __future__ import annotations

import os
import sys

from valkey_bootstrap import platforms

_READ_SIZE = 1024


class Keyboard:
    """Reads keys from the terminal on stdin. Without a POSIX terminal, or in the background, it reads nothing."""

    def __init__(self) -> None:
        self._saved_attributes: platforms.TerminalAttributes | None = None

    @property
    def is_captured(self) -> bool:
        return self._saved_attributes is not None

    def capture(self) -> None:
        """Disable line buffering and echo. Ctrl-C and Ctrl-Z still send signals.

        If this process captured the terminal earlier and is now in the background, it is suspended until `fg`.
        """
        if self._saved_attributes is None and platforms.controls_terminal():
            self._saved_attributes = platforms.read_terminal_attributes()
        if self._saved_attributes is not None:
            platforms.enter_cbreak_mode(self._saved_attributes)

    def release(self) -> None:
        """Restore the terminal. Unread input is discarded, so that the shell does not run it."""
        if self._saved_attributes is not None and platforms.controls_terminal():
            platforms.set_terminal_attributes(self._saved_attributes)

    def read_keys(self) -> bytes:
        """Return the keys pressed since the last call, without blocking."""
        if not (self.is_captured and platforms.controls_terminal()):
            return b""
        try:
            return os.read(sys.stdin.fileno(), _READ_SIZE)
        except OSError:
            return b""  # the terminal was closed
