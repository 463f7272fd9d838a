"""Reads a text file with one command on each line, quoted as for `valkey-cli`."""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from valkey_bootstrap.data.files import MappedFile
from valkey_bootstrap.planning.quoting import split_words

ANY_TYPE = b""
"""The `sure_type` of a command that works on keys of every type."""

# For speed: `in` finds a number in bytes much faster than it finds bytes.
_DOUBLE_QUOTE = ord('"')
_SINGLE_QUOTE = ord("'")
_COMMAND = re.compile(rb"[A-Za-z][\w.-]*")
_FOR_ONE_CONNECTION = re.compile(rb"MULTI|EXEC|WATCH|[PS]?SUBSCRIBE|MONITOR|AUTH|HELLO|RESET|QUIT", re.IGNORECASE)
_SECONDS = re.compile(rb"[1-9]\d{0,8}")
_SCORE = re.compile(rb"-?\d{1,18}(\.\d+)?")
_TYPE_ADDED_TO = {b"LPUSH": b"list", b"RPUSH": b"list", b"SADD": b"set"}


# A script has one for each line: a frozen class or a `NamedTuple` takes longer to create.
@dataclass(slots=True)
class Line:
    """A command, and the number of its line in the file."""

    number: int
    words: Sequence[bytes]


class Script(MappedFile):
    """A file of commands. Empty lines, and those that begin with `#`, are left out."""

    def lines(self) -> Iterator[Line]:
        content = self.content
        at = len(BOM_UTF8) if content[: len(BOM_UTF8)] == BOM_UTF8 else 0
        number = 0
        while at < len(content):
            self.passed(at)
            end = content.find(b"\n", at)
            if end < 0:
                end = len(content)
            text = content[at:end].strip()
            at = end + 1
            number += 1
            if not text or text.startswith(b"#"):
                continue
            if _DOUBLE_QUOTE in text or _SINGLE_QUOTE in text:
                yield Line(number, self._split_quoted(number, text))
            else:
                yield Line(number, text.split())

    def _split_quoted(self, number: int, text: bytes) -> list[bytes]:
        try:
            return split_words(text)
        except ValueError:
            hint = """write a value with quotation marks in the other kind: '{"a": 1}'"""
            raise self.unusable(f"has a misplaced quotation mark in line {number}", hint) from None

    def survey(self) -> int:
        """Check the form of all lines, and return the number of commands."""
        total = 0
        for line in self.lines():
            command = line.words[0]
            if not _COMMAND.fullmatch(command):
                hint = "give a snapshot (dump.rdb), a folder of `save`, HOST:PORT, or one command on each line"
                raise self.unusable(f"is no snapshot, and its line {line.number} is no command", hint)
            if _FOR_ONE_CONNECTION.fullmatch(command):
                reason = f"has {command.decode()} in line {line.number}, but its commands go to several nodes"
                raise self.unusable(reason, "remove this line")
            total += 1
        return total


def sure_type(words: Sequence[bytes]) -> bytes | None:
    """Return the type of key on which a command cannot fail, nor on a missing key. That may be `ANY_TYPE`.

    Later commands need not wait for its answer. For all but the usual commands that fill a server, the result is None.
    """
    command = words[0].upper()
    values = words[2:]
    if not values:
        return None
    if command == b"SET" and (len(values) == 1 or _is_value_with_expiry(values)):
        return b"string"
    in_pairs = len(values) % 2 == 0
    if command == b"ZADD" and in_pairs and all(map(_SCORE.fullmatch, values[::2])):
        return b"zset"
    if command in (b"HSET", b"HMSET") and in_pairs:
        return b"hash"
    if command == b"EXPIRE" and len(values) == 1 and _SECONDS.fullmatch(values[0]):
        return ANY_TYPE
    return _TYPE_ADDED_TO.get(command)


def _is_value_with_expiry(values: Sequence[bytes]) -> bool:
    match values:
        case [_, unit, duration]:
            return unit.upper() in (b"EX", b"PX") and _SECONDS.fullmatch(duration) is not None
        case _:
            return False
