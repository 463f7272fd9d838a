"""Finds the keys of commands, also where `CommandInfo.keys_of` cannot."""

from collections.abc import Awaitable, Callable, Mapping, Sequence

from valkey_bootstrap.reconcile.connections.base import RawCommand, Reply
from valkey_bootstrap.reconcile.rules.command_info import CommandInfo, Keys, unchecked_keys

_KEYLESS_COMMANDS = frozenset({
    b"ACL", b"BGSAVE", b"CLIENT", b"CLUSTER", b"CONFIG", b"DEBUG", b"ECHO", b"FLUSHALL", b"FLUSHDB", b"FUNCTION",
    b"INFO", b"KEYS", b"MODULE", b"PING", b"PUBLISH", b"SCRIPT", b"SELECT", b"WAIT",
})  # fmt: skip


async def find_keys(
    commands: Sequence[Sequence[bytes]],
    known: Mapping[bytes, CommandInfo],
    send: Callable[[Sequence[RawCommand]], Awaitable[Sequence[Reply]]],
) -> list[Keys]:
    """Return the keys of each command. `send` asks a server about those of a module that finds them with its code."""
    keys = []
    queries = {}
    for index, args in enumerate(commands):
        info = known.get(args[0].upper())
        keys.append(info.keys_of(args) if info else _guess_keys(args))
        if info and info.needs_getkeys:
            queries[index] = (b"COMMAND", b"GETKEYS", *args)
    for index, reply in zip(queries, await send(list(queries.values())), strict=True):
        if isinstance(reply, list):
            keys[index] = reply
    return keys


def _guess_keys(args: Sequence[bytes]) -> Keys:
    """Return the usual key of a command without `COMMAND INFO`. If the guess is wrong, the server redirects it."""
    command = args[0].upper()
    if command in _KEYLESS_COMMANDS or command.startswith(b"FT."):
        return []
    if command.startswith((b"EVAL", b"FCALL")):
        return [] if args[2:3] == [b"0"] else args[3:4]
    return unchecked_keys(args) or args[1:2]
