"""Marks the connections of this package, so that `run` can tell them from those of its command."""

from __future__ import annotations

from typing import NamedTuple

FIRST_COMMAND = (b"HELLO", b"2", b"SETNAME", b"valkey-bootstrap")
LAST_COMMAND = (b"QUIT",)

_COUNTED_COMMAND = (b"CLIENT", b"GETREDIR")
COUNTED_COMMAND_NAME = "client|getredir"


class Marks(NamedTuple):
    """The commands that a connection sends after it opens, and before it closes."""

    first: tuple[bytes, ...] | None = None
    last: tuple[tuple[bytes, ...], ...] = ()


UNMARKED = Marks()

FOR_STATISTICS = Marks(last=(_COUNTED_COMMAND,))
"""`INFO commandstats` ignores arguments, so this is a command without effect that client libraries do not send.

It comes last, where nothing waits for its reply.
"""

FOR_MONITOR = Marks(FIRST_COMMAND, (*FOR_STATISTICS.last, LAST_COMMAND))
"""`MONITOR` identifies a connection only by its address, and shows neither when it opens nor when it closes.

Afterwards, an application may get the same port. Servers accept the first and the last command from every user, and
also while a script keeps them busy.
"""
