"""Queries a server for the arity and the key positions of a script's commands."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from valkey_bootstrap.data.script import ScriptLine
from valkey_bootstrap.operations.transfer.primaries import Primaries
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.rules.command_info import CommandInfo, Keys, unchecked_keys

_KEYLESS_COMMANDS = frozenset({
    b"ACL", b"BGSAVE", b"CLIENT", b"CLUSTER", b"CONFIG", b"DEBUG", b"ECHO", b"FLUSHALL", b"FLUSHDB", b"FUNCTION",
    b"INFO", b"KEYS", b"MODULE", b"PING", b"PUBLISH", b"SCRIPT", b"SELECT", b"WAIT",
})  # fmt: skip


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
        keys: dict[int, Keys] = {}
        unresolved = []
        for line in lines:
            info = self.known.get(line.args[0].upper()) if self.known else None
            keys[line.number] = info.keys_of(line.args) if info else _guess_keys(line.args)
            if info and info.needs_getkeys:
                unresolved.append(line)
        replies = await self.primaries.send_to_one([("COMMAND", "GETKEYS", *line.args) for line in unresolved])
        for line, reply in zip(unresolved, replies, strict=True):
            if isinstance(reply, list):
                keys[line.number] = reply
        return keys


def _guess_keys(args: Sequence[bytes]) -> Keys:
    """Return the usual key of a command without `COMMAND INFO`. If the guess is wrong, the server redirects it."""
    command = args[0].upper()
    if command in _KEYLESS_COMMANDS or command.startswith(b"FT."):
        return []
    if command.startswith((b"EVAL", b"FCALL")):
        return [] if args[2:3] == [b"0"] else args[3:4]
    return unchecked_keys(args) or args[1:2]
