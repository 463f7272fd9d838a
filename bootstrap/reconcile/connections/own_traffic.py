"""Marks the connections of this package, so that `run` can tell them from those of its command.

`MONITOR` identifies a connection only by its address, and shows neither when it opens nor when it closes. So a marked
connection begins and ends with a command of its own; afterwards, an application may get the same port. Servers accept
both commands from every user, and also while a script keeps them busy.

Applications send these commands too, and `INFO commandstats` ignores arguments. So a marked connection also sends
`COUNTED_COMMAND` once, which has no effect, and which client libraries do not send.
"""

from __future__ import annotations

FIRST_COMMAND = (b"HELLO", b"2", b"SETNAME", b"valkey-bootstrap")
LAST_COMMAND = (b"QUIT",)

COUNTED_COMMAND = (b"CLIENT", b"GETREDIR")
COUNTED_COMMAND_NAME = "client|getredir"
