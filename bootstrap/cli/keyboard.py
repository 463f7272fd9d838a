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
_CHARACTERS = 6
"""Indexes into the attribute list of `termios.tcgetattr`."""

_MOST_BYTES = 1024


class Keyboard:
    """Reads keys from the terminal on stdin. Without a terminal, or in the background, it reads nothing."""

    def __init__(self) -> None:
        self._before: list[Any] | None = None

    @property
    def is_taken(self) -> bool:
        return self._before is not None

    def take(self) -> None:
        """Disable line buffering and echo. Ctrl-C and Ctrl-Z still send signals.

        If this process captured the terminal earlier and is now in the background, it is suspended until `fg`.
        """
        if self._before is None and _is_in_foreground():
            self._before = termios.tcgetattr(sys.stdin)
        if self._before is None:
            return
        attributes = deepcopy(self._before)
        attributes[_LOCAL_MODES] &= ~(termios.ECHO | termios.ICANON)
        attributes[_CHARACTERS][termios.VMIN] = 0
        attributes[_CHARACTERS][termios.VTIME] = 0
        # Ctrl-S would freeze the screen, and Ctrl-\ would kill the process before it restores the terminal.
        attributes[_INPUT_MODES] &= ~termios.IXON
        attributes[_CHARACTERS][termios.VQUIT] = os.fpathconf(sys.stdin.fileno(), "PC_VDISABLE")
        _set_attributes(attributes)

    def give_back(self) -> None:
        """Restore the terminal. Unread input is discarded, so that the shell does not run it."""
        if self._before is not None and _is_in_foreground():
            _set_attributes(self._before)

    def pressed(self) -> bytes:
        """Return the keys pressed since the last call, without blocking."""
        if not (self.is_taken and _is_in_foreground()):
            return b""
        try:
            return os.read(sys.stdin.fileno(), _MOST_BYTES)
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
