"""Reads key presses while a screen is open."""

from __future__ import annotations

import os
import sys
import termios
from contextlib import suppress
from copy import deepcopy
from typing import Any

_INPUT_MODES = 0
_LOCAL_MODES = 3
_CONTROL_CHARS = 6
"""Indexes into the attribute list of `termios.tcgetattr`."""

_READ_SIZE = 1024


class Keyboard:
    """Reads keys from the terminal on stdin. Without a terminal, or in the background, it reads nothing."""

    def __init__(self) -> None:
        self._saved_attributes: list[Any] | None = None

    @property
    def is_captured(self) -> bool:
        return self._saved_attributes is not None

    def capture(self) -> None:
        """Disable line buffering and echo. Ctrl-C and Ctrl-Z still send signals.

        If this process captured the terminal earlier and is now in the background, it is suspended until `fg`.
        """
        if self._saved_attributes is None and _is_in_foreground():
            self._saved_attributes = termios.tcgetattr(sys.stdin)
        if self._saved_attributes is None:
            return
        attributes = deepcopy(self._saved_attributes)
        attributes[_LOCAL_MODES] &= ~(termios.ECHO | termios.ICANON)
        attributes[_CONTROL_CHARS][termios.VMIN] = 0
        attributes[_CONTROL_CHARS][termios.VTIME] = 0
        # Ctrl-S would freeze the screen, and Ctrl-\ would kill the process before it restores the terminal.
        attributes[_INPUT_MODES] &= ~termios.IXON
        attributes[_CONTROL_CHARS][termios.VQUIT] = os.fpathconf(sys.stdin.fileno(), "PC_VDISABLE")
        _set_attributes(attributes)

    def release(self) -> None:
        """Restore the terminal. Unread input is discarded, so that the shell does not run it."""
        if self._saved_attributes is not None and _is_in_foreground():
            _set_attributes(self._saved_attributes)

    def read_keys(self) -> bytes:
        """Return the keys pressed since the last call, without blocking."""
        if not (self.is_captured and _is_in_foreground()):
            return b""
        try:
            return os.read(sys.stdin.fileno(), _READ_SIZE)
        except OSError:
            return b""  # the terminal was closed


def _set_attributes(attributes: list[Any]) -> None:
    # The terminal may have been closed, or a signal may terminate this process while it waits in the background.
    with suppress(termios.error):
        termios.tcsetattr(sys.stdin, termios.TCSAFLUSH, attributes)


def _is_in_foreground() -> bool:
    """Return whether this process is in the foreground. In the background, changing the terminal suspends it."""
    try:
        return sys.stdin is not None and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except (OSError, ValueError):
        return False
