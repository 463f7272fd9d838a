"""Parses and checks the setting ``rename-command``, whose value holds the arguments of all its lines."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from valkey_bootstrap.errors import Problem
from valkey_bootstrap.planning.quoting import quote_arg, split_args

RENAME_SETTING = "rename-command"

NEEDED_COMMANDS = frozenset({
    # To connect, form, inspect and change a cluster.
    "ACL", "AUTH", "BGREWRITEAOF", "BGSAVE", "CLIENT", "CLUSTER", "COMMAND", "CONFIG", "DISCARD", "HELLO", "INFO",
    "MODULE", "PING", "READONLY", "ROLE", "SETRANGE", "WAIT",
    # To load, verify, move and delete keys.
    "ASKING", "DBSIZE", "DEL", "DUMP", "EXISTS", "FLUSHALL", "FLUSHDB", "FUNCTION", "GET", "MEMORY", "MIGRATE", "MSET",
    "MSETNX", "PEXPIRETIME", "PTTL", "RESTORE", "RESTORE-ASKING", "SCAN", "SCRIPT", "SET", "TYPE", "UNLINK",
    # Between servers and Sentinels, and in the AOF.
    "EXEC", "MULTI", "PEXPIREAT", "PSYNC", "PUBLISH", "REPLCONF", "REPLICAOF", "SELECT", "SLAVEOF", "SUBSCRIBE", "SYNC",
    # To rebuild keys in an atomic slot migration.
    "HMSET", "HSETEX", "RPUSH", "SADD", "XADD", "XCLAIM", "XGROUP", "XSETID", "ZADD",
})  # fmt: skip
"""The commands that this tool, the replicas or the Sentinels send under their original names."""

_RECORDED_VERBS = re.compile("SET|ADD|PUSH|POP|MOVE|REM|DEL|EXPIRE|PERSIST|ACK|CLAIM")
"""Servers record a write whose result may vary as another command with one of these verbs, such as SPOP as SREM."""


def split_renames(value: str) -> list[tuple[str, str]]:
    """Return each command with its new name, which is "" for a disabled one. Raises `ValueError` for other text."""
    args = [arg.decode() for arg in split_args(value.encode())]
    return list(zip(args[::2], args[1::2], strict=True))


def join_renames(args: Iterable[str]) -> str:
    return " ".join(arg if re.fullmatch(r"[\w.-]+", arg) else quote_arg(arg) for arg in args)


def merge_renames(first: str, second: str) -> str:
    """Return the renames of both values. If both have a command, the second wins."""
    try:
        renames = {command.upper(): name for command, name in (*split_renames(first), *split_renames(second))}
    except ValueError:
        return f"{first} {second}"  # `rename_problems` reports it
    return join_renames(arg for rename in renames.items() for arg in rename)


def rename_problems(value: str) -> Iterator[Problem]:
    try:
        renames = split_renames(value)
    except ValueError:
        yield Problem("settings", f"{RENAME_SETTING} needs a command and its new name", 'to disable KEYS, use KEYS ""')
        return
    for command, _ in renames:
        if command.upper() in NEEDED_COMMANDS:
            yield _rename_problem(command, "which valkey-bootstrap needs")


def recorded_command_problems(value: str) -> Iterator[Problem]:
    """Yield the renames that replicas and the AOF could not follow. They only keep a cluster from being created."""
    for command, _ in split_renames(value):
        if _RECORDED_VERBS.search(command.upper()):
            yield _rename_problem(command, "since servers may record other writes as such a command")


def _rename_problem(command: str, reason: str) -> Problem:
    hint = f"remove it, and give your application a user with the rule -{command.lower()} in --acl-file"
    return Problem("settings", f"{RENAME_SETTING} cannot be applied to {command.upper()}, {reason}", hint)
