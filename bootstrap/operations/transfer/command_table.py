"""Queries a server for the arity and the key positions of a script's commands."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from valkey_bootstrap.data.script import ScriptLine, sure_type
from valkey_bootstrap.operations.transfer.primaries import Primaries
from valkey_bootstrap.reconcile.nodes import Reply, ServerError

Keys = Sequence[bytes]
"""The keys of a command. The channel of a command such as `SPUBLISH` counts as one, since it has a slot."""

_WITHOUT_KEYS = frozenset({
    b"ACL", b"BGSAVE", b"CLIENT", b"CLUSTER", b"CONFIG", b"DEBUG", b"ECHO", b"FLUSHALL", b"FLUSHDB", b"FUNCTION",
    b"INFO", b"KEYS", b"MODULE", b"PING", b"PUBLISH", b"SCRIPT", b"SELECT", b"WAIT",
})  # fmt: skip
_WITH_KEY_COUNT = (b"EVAL", b"FCALL")


@dataclass(frozen=True, slots=True)
class CommandInfo:
    """The `COMMAND INFO` entry of a command.

    Args:
        arity: the number of arguments, including the command name. A negative value is a minimum.
        keys: the positions of the keys among the arguments.
        has_movable_keys: whether the positions depend on the options, so the server must be queried for each line.
        subcommands: the subcommands, by uppercase name.
    """

    arity: int
    keys: slice
    has_other_keys: bool
    subcommands: Mapping[bytes, CommandInfo]

    @classmethod
    def of(cls, reply: Sequence[Reply]) -> CommandInfo:
        _name, arity, flags, first, last, step, _categories, _tips, _specs, subcommands, *_ = reply
        keys = slice(0)
        if first:
            # A negative position counts from the end, as in Python.
            keys = slice(first, last + 1 or None, step)
        by_word = {each[0].partition(b"|")[2].upper(): cls.of(each) for each in subcommands}
        return cls(arity, keys, b"movablekeys" in flags, by_word)

    @property
    def depends_on_the_line(self) -> bool:
        """Whether the command name and argument count are not enough to tell if a line is valid."""
        has_several_keys = bool(self.keys.start) and self.keys.stop != self.keys.start + 1
        return has_several_keys or self.has_other_keys or bool(self.subcommands)

    def takes(self, word_count: int) -> bool:
        return word_count == self.arity or word_count >= -self.arity > 0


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
        return cls(primaries, {name: CommandInfo.of(each) for name, each in zip(names, reply, strict=True) if each})

    def info(self, words: Sequence[bytes]) -> CommandInfo | None:
        """Return the entry for a line's command, or for its subcommand."""
        found = self.known.get(words[0].upper()) if self.known else None
        if found and found.subcommands and words[1:]:
            return found.subcommands.get(words[1].upper())
        return found

    async def find_keys(self, lines: Sequence[ScriptLine]) -> dict[int, Keys]:
        """Return line number -> the keys of that line."""
        keys: dict[int, Keys] = {}
        asked = []
        for line in lines:
            info = self.info(line.words)
            if info is not None and not info.has_other_keys:
                keys[line.number] = line.words[info.keys]
            elif sure_type(line.words) is not None:
                keys[line.number] = line.words[1:2]
            else:
                asked.append(line)
        replies = await self.primaries.send_to_one([("COMMAND", "GETKEYS", *line.words) for line in asked])
        for line, reply in zip(asked, replies, strict=True):
            keys[line.number] = _keys_in(reply, line.words)
        return keys


def _keys_in(reply: Reply, words: Sequence[bytes]) -> Keys:
    if isinstance(reply, list):
        return reply
    if str(reply).startswith(("NOPERM", "unknown command 'COMMAND'")):
        return _guessed_keys(words)
    # A command that the server does not understand has no keys. All primaries refuse it.
    return []


def _guessed_keys(words: Sequence[bytes]) -> Keys:
    """Return the argument at the usual key position. If the guess is wrong, the server redirects the command."""
    command = words[0].upper()
    if command in _WITHOUT_KEYS or command.startswith(b"FT."):
        return []
    if command.startswith(_WITH_KEY_COUNT):
        return [] if words[2:3] == [b"0"] else words[3:4]
    return words[1:2]
