"""Queries a server for the arity and the key positions of a script's commands."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from valkey_bootstrap.data.script import ScriptLine
from valkey_bootstrap.operations.transfer.primaries import Primaries
from valkey_bootstrap.reconcile.command_keys import find_keys
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.rules.command_info import CommandInfo, Keys


@dataclass(frozen=True, slots=True)
class CommandTable:
    """The commands that the server knows, by uppercase name. `known` is None if it rejects `COMMAND INFO`."""

    primaries: Primaries
    known: Mapping[bytes, CommandInfo] | None

    @classmethod
    async def read(cls, primaries: Primaries, names: Collection[bytes]) -> CommandTable:
        if not names:
            return cls(primaries, {})
        (reply,) = await primaries.send_to_one([("COMMAND", "INFO", *names)])
        if isinstance(reply, ServerError):
            return cls(primaries, None)
        return cls(
            primaries, {name: CommandInfo.from_reply(entry) for name, entry in zip(names, reply, strict=True) if entry}
        )

    def info(self, args: Sequence[bytes]) -> CommandInfo | None:
        """Return the entry for a line's command, or for its subcommand."""
        command = self.known.get(args[0].upper()) if self.known else None
        if command and command.subcommands and args[1:]:
            return command.subcommands.get(args[1].upper())
        return command

    async def find_keys(self, lines: Sequence[ScriptLine]) -> dict[int, Keys]:
        """Return line number -> the keys of that line."""
        keys = await find_keys([line.args for line in lines], self.known or {}, self.primaries.send_to_one)
        return {line.number: found for line, found in zip(lines, keys, strict=True)}
