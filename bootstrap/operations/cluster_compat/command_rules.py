"""Lists the kinds of findings, and judges the commands that fail for other reasons than their keys, or cover one node.

A new error or warning about a command needs only this file: an entry in `KINDS`, and a rule in `COMMAND_RULES`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal, NamedTuple

from valkey_bootstrap.operations.cluster_compat.monitor_lines import unescape
from valkey_bootstrap.planning.server_versions import SortPatterns
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.reconcile.rules.command_info import sort_options
from valkey_bootstrap.reconcile.rules.commands import is_keyspace_channel

Kind = Literal[
    "cross-slot", "transaction", "undeclared-key", "sort-pattern", "no-cluster", "database",
    "one-node", "script-load", "refused",
]  # fmt: skip


class KindInfo(NamedTuple):
    """How a report shows the findings of one kind. Only an error fails the check."""

    title: str
    fix: str
    level: Literal["error", "warning"] = "error"


KINDS: Mapping[Kind, KindInfo] = {
    "cross-slot": KindInfo(
        "a command with keys in different slots",
        "give the keys one hash tag, as in {user:1}:cart, or split the command",
    ),
    "transaction": KindInfo(
        "a transaction with keys in different slots",
        "give the keys one hash tag, or omit MULTI if it need not be atomic",
    ),
    "undeclared-key": KindInfo(
        "a script with an undeclared key in another slot",
        "pass all its keys as key arguments, and give them one hash tag",
    ),
    "sort-pattern": KindInfo(
        "a sort pattern that can leave the slot of the key",
        "put the key's hash tag before the *; needs Valkey 8.0.2 or Redis 7.4.2",
    ),
    "no-cluster": KindInfo("a script with the flag no-cluster", "remove the flag once the script stays in one slot"),
    "database": KindInfo(
        "a database that the cluster lacks",
        "use database 0 with key prefixes; Valkey 9 can raise cluster-databases",
    ),
    "one-node": KindInfo(
        "a command that covers only one node",
        "send it to every primary; only some clients do that for you",
        level="warning",
    ),
    "script-load": KindInfo(
        "a script that is loaded once, and called on several slots",
        "send it again after NOSCRIPT; only some clients load it on every primary",
        level="warning",
    ),
    "refused": KindInfo("a command refused by", "remove or change it, or tolerate its error", level="warning"),
}
"""In the order of the report."""

_DATABASE_NUMBER = re.compile(rb"\d{1,10}")
_WILDCARD = re.compile(rb"[*?\[\\]")
_HASH_TAG = re.compile(rb"[^{]*\{[^}]+\}")
_ALL_PATTERNS = SortPatterns(in_slot=True, element=True)


@dataclass(frozen=True, slots=True)
class ClusterLimits:
    """What a cluster of this server version and with these settings would allow.

    Args:
        databases: the value of ``cluster-databases``.
        sort_patterns: those of `SORT` that it accepts.
    """

    databases: int = 1
    sort_patterns: SortPatterns = _ALL_PATTERNS


class Violation(NamedTuple):
    """`command` is a name with the option that matters. `examples` are keys, patterns, channels or databases."""

    kind: Kind
    command: bytes
    examples: Sequence[bytes] = ()


_Rule = Callable[[Sequence[bytes], ClusterLimits], Iterator[Violation]]


def _check_database(args: Sequence[bytes], limits: ClusterLimits) -> Iterator[Violation]:
    match args:
        case [b"SELECT", number] if _is_missing_database(number, limits):
            yield Violation("database", b"SELECT", [number])
        case [b"MOVE", key, number] if _is_missing_database(number, limits):
            yield Violation("database", b"MOVE", [unescape(key)])
        case [b"COPY", key, _, *options]:
            for option, number in pairwise(options):
                if option.upper() == b"DB" and _is_missing_database(number, limits):
                    yield Violation("database", b"COPY DB", [unescape(key)])
        case [b"SWAPDB", *_]:
            yield Violation("database", b"SWAPDB")  # a cluster refuses it even with several databases
        case _:
            return


def _is_missing_database(number: bytes, limits: ClusterLimits) -> bool:
    return _DATABASE_NUMBER.fullmatch(number) is not None and int(number) >= limits.databases


def _check_sort(args: Sequence[bytes], limits: ClusterLimits) -> Iterator[Violation]:
    """The server's rules are in `sortCommandGeneric` in sort.c."""
    key = unescape(args[1])
    for option, argument in sort_options(args):
        pattern = unescape(argument)
        # Without a wildcard, `BY` only turns sorting off.
        if option == b"STORE" or (option == b"BY" and b"*" not in pattern):
            continue
        accepted = limits.sort_patterns
        stays_in_slot = _pattern_slot(pattern) == key_slot(key)
        if not ((pattern == b"#" and accepted.element) or (stays_in_slot and accepted.in_slot)):
            yield Violation("sort-pattern", b"%b %b" % (args[0], option), [key, pattern])


def _pattern_slot(pattern: bytes) -> int | None:
    """Return the slot of all keys that match a pattern, or None if they may be in any (cluster.c, patternHashSlot)."""
    prefix = _WILDCARD.split(pattern, maxsplit=1)[0]
    if prefix == pattern or _HASH_TAG.match(prefix):
        return key_slot(prefix)
    return None


def _check_keyspace(args: Sequence[bytes], _limits: ClusterLimits) -> Iterator[Violation]:
    patterns = [value for option, value in pairwise(args) if option.upper() in (b"KEYS", b"MATCH")]
    yield Violation("one-node", args[0], [unescape(pattern) for pattern in patterns[:1]])


def _check_subscription(args: Sequence[bytes], _limits: ClusterLimits) -> Iterator[Violation]:
    channels = [unescape(channel) for channel in args[1:] if is_keyspace_channel(channel)]
    if channels:
        yield Violation("one-node", args[0], channels)


def _check_subcommand(args: Sequence[bytes], _limits: ClusterLimits) -> Iterator[Violation]:
    command = b" ".join(args[:2]).upper()
    if command in {
        b"FUNCTION DELETE", b"FUNCTION FLUSH", b"FUNCTION LOAD", b"FUNCTION RESTORE",
        b"PUBSUB CHANNELS", b"PUBSUB NUMPAT", b"PUBSUB NUMSUB", b"PUBSUB SHARDCHANNELS", b"PUBSUB SHARDNUMSUB",
    }:  # fmt: skip
        yield Violation("one-node", command)


COMMAND_RULES: Mapping[bytes, _Rule] = {
    **dict.fromkeys((b"COPY", b"MOVE", b"SELECT", b"SWAPDB"), _check_database),
    **dict.fromkeys((b"SORT", b"SORT_RO"), _check_sort),
    **dict.fromkeys((b"DBSIZE", b"FLUSHALL", b"FLUSHDB", b"KEYS", b"RANDOMKEY", b"SCAN"), _check_keyspace),
    **dict.fromkeys((b"PSUBSCRIBE", b"SUBSCRIBE"), _check_subscription),
    **dict.fromkeys((b"FUNCTION", b"PUBSUB"), _check_subcommand),
}
"""Command name -> its rule, which gets the arguments with their escapes."""
