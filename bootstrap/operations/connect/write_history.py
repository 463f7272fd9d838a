"""Tracks where the commands of a `cli` session ran, since `WAIT` only covers the writes of its own connection."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from valkey_bootstrap.operations.connect.routing import match_command
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.connections.base import Reply, ServerError

LIST_WRITE_COMMANDS = b"COMMAND LIST FILTERBY ACLCAT write".split()

_SCRIPTS = {"EVAL", "EVALSHA", "FCALL"}
"""These may write, although they are not in the ACL category."""


class _Execution(NamedTuple):
    command: Sequence[bytes]
    nodes: Sequence[Address]


class WriteHistory:
    """The latest execution of each command. A server is asked which of them write only when that matters."""

    def __init__(self) -> None:
        self._latest: dict[bytes, _Execution] = {}  # by command name, oldest first

    def record(self, command: Sequence[bytes], nodes: Sequence[Address]) -> None:
        name = command[0].upper()
        self._latest.pop(name, None)
        self._latest[name] = _Execution(command[:2], nodes)

    @property
    def nodes(self) -> list[Address]:
        return list(dict.fromkeys(node for execution in self._latest.values() for node in execution.nodes))

    def nodes_of_last_write(self, write_commands: Reply) -> Sequence[Address]:
        """`write_commands` is the reply to `LIST_WRITE_COMMANDS`. If it is an error, any command may have written."""
        if isinstance(write_commands, ServerError):
            return self.nodes
        writes = _SCRIPTS | {name.decode(errors="replace").upper().replace("|", " ") for name in write_commands}
        return next((nodes for command, nodes in reversed(self._latest.values()) if match_command(command, writes)), ())
