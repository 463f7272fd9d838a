"""Marks the connections of this package in `MONITOR`, so that `run --cluster-compat` can ignore them.

`MONITOR` identifies a connection only by its address, and shows neither when it opens nor when it closes. So a marked
connection begins and ends with a command of its own; afterwards, an application may get the same port. Servers accept
both commands from every user, and also while a script keeps them busy.
"""

from __future__ import annotations

FIRST_COMMAND = (b"HELLO", b"2", b"SETNAME", b"valkey-bootstrap")
LAST_COMMAND = (b"QUIT",)
