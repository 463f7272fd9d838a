"""Tracks where the commands of a `cli` session ran, since `WAIT` only covers the writes of its own connection."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.operations.connect.connections import ConnectionId
from valkey_bootstrap.operations.connect.routing import match_command
from valkey_bootstrap.reconcile.connections.base import Reply, ServerError

LIST_WRITE_COMMANDS = b"COMMAND LIST FILTERBY ACLCAT write".split()

_SCRIPTS = {"EVAL", "EVALSHA", "FCALL"}
"""These may write, although they are not in the ACL category."""

_MAX_SUBCOMMANDS = 64
"""How many second words are kept for a command. If it has more, they are keys, which do not matter here."""


class WriteHistory:
    """The commands that each connection has run. A server is asked which of them write only when that matters."""

    def __init__(self) -> None:
        self._commands: dict[ConnectionId, dict[bytes, set[tuple[bytes, ...]]]] = {}  # first two words, by name

    def record(self, command: Sequence[bytes], connection: ConnectionId) -> None:
        variants = self._commands.setdefault(connection, {}).setdefault(command[0].upper(), set())
        if len(variants) < _MAX_SUBCOMMANDS:
            variants.add(tuple(command[:2]))

    def forget(self, connection: ConnectionId) -> None:
        del self._commands[connection]

    @property
    def connections(self) -> list[ConnectionId]:
        return list(self._commands)

    def connections_with_writes(self, write_commands: Reply) -> list[ConnectionId]:
        """`write_commands` is the reply to `LIST_WRITE_COMMANDS`. If it is an error, any command may have written."""
        if isinstance(write_commands, ServerError):
            return self.connections
        writes = _SCRIPTS | {name.decode(errors="replace").upper().replace("|", " ") for name in write_commands}
        return [
            connection
            for connection, by_name in self._commands.items()
            if any(match_command(command, writes) for variants in by_name.values() for command in variants)
        ]
