"""Reads the most common keys of an RDB file in batches: those whose name and value are each one short string.

A regular expression matches them three times as fast as a Python loop. It cannot interpret a length prefix, so it has
one alternative per length.
"""

from __future__ import annotations

import mmap
import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache

from valkey_bootstrap.data.rdb_format import EMPTY_VALUES, Opcode, ValueType
from valkey_bootstrap.data.rdb_reader import COMPRESSED, FOURTEEN_BITS, INTEGER_BYTES

WORTH_FROM_BYTES = 1 << 20
"""Below this file size, compiling the regular expressions takes longer than reading the snapshot."""

_FEWEST_AT_ONCE = 4
_MOST_AT_ONCE = 2000
LONGEST_TEXT = 255
_PACKED_NODE = 2
_NUMBER = rb"(?:[\x00-\x3f]|[\x40-\x7f].)"

_IN_ONE_TEXT = (
    ValueType.STRING, ValueType.SET_INTSET, ValueType.SET_LISTPACK, ValueType.HASH_ZIPLIST, ValueType.HASH_LISTPACK,
    ValueType.ZSET_ZIPLIST, ValueType.ZSET_LISTPACK, ValueType.LIST_ZIPLIST,
)  # fmt: skip

Stored = tuple[bytes, bytes, bytes, bytes]
"""A key as stored in the file: expiry time (empty if none), type, length-prefixed name and value."""


def _byte(*codes: int) -> bytes:
    return b"[%b]" % b"".join(rb"\x%02x" % code for code in codes)


def _sized(sizes: Iterable[int], between: bytes = b"") -> bytes:
    """Return a pattern that matches a length byte from `sizes`, followed by that many bytes."""
    return b"(?:%b)" % b"|".join(rb"\x%02x%b.{%d}" % (size, between, size) for size in sizes)


def _text_pattern() -> bytes:
    short = range(FOURTEEN_BITS)
    longer = range(FOURTEEN_BITS, LONGEST_TEXT + 1)
    forms = [
        _sized(short),
        *(b"%b.{%d}" % (_byte(code), size) for code, size in INTEGER_BYTES.items()),
        _byte(FOURTEEN_BITS) + _sized(longer),
        _byte(COMPRESSED) + _sized(short, between=_NUMBER),
    ]
    return b"(?:%b)" % b"|".join(forms)


def _record_pattern(*captured: str) -> bytes:
    """Return the pattern for a key, with a capture group for each `RawKey` field named in `captured`."""

    def part(name: str, pattern: bytes) -> bytes:
        return b"(%b)" % pattern if name in captured else b"(?:%b)" % pattern

    empty = {re.escape(value) for kind in _IN_ONE_TEXT for value in EMPTY_VALUES.get(kind, ())}
    text = b"(?!%b)%b" % (b"|".join(sorted(empty)), _text_pattern())
    name = _sized(range(FOURTEEN_BITS))
    expiry = b"(?:%b%b|)" % (_byte(Opcode.EXPIRY_MILLISECONDS), part("expiry", b".{8}"))
    usage = b"(?:%b.|%b%b|)" % (_byte(Opcode.USE_FREQUENCY), _byte(Opcode.IDLE_TIME), _NUMBER)
    # A list's string is preceded by its node count, here one, and the node's container type. Other keys whose value
    # starts with these bytes are left to the general reader.
    node = _byte(1) + _byte(_PACKED_NODE)
    list_kind = _byte(ValueType.LIST_QUICKLIST_2)
    if captured:
        # `SmallKeys.match_at` has already checked that the types match their values.
        kind = part("kind", b".")
        return expiry + usage + kind + part("name", name) + part("value", b"(?:%b|)%b" % (node, _text_pattern()))
    return expiry + usage + b"(?:%b%b(?!%b)|%b%b%b)%b" % (_byte(*_IN_ONE_TEXT), name, node, list_kind, name, node, text)


@cache
def _many() -> re.Pattern[bytes]:
    return re.compile(b"(?:%b){%d,%d}" % (_record_pattern(), _FEWEST_AT_ONCE, _MOST_AT_ONCE), re.DOTALL)


@cache
def _one(*captured: str) -> re.Pattern[bytes]:
    return re.compile(_record_pattern(*captured), re.DOTALL)


@dataclass(slots=True)
class SmallKeys:
    """A run of consecutive small keys in `content`, from `start` to `end`."""

    database: int
    content: mmap.mmap
    start: int
    end: int

    @classmethod
    def at(cls, content: mmap.mmap, at: int, database: int) -> SmallKeys | None:
        """Return the run that starts at `pos`, or None if it is too short."""
        found = _many().match(content, at)
        return cls(database, content, at, found.end()) if found else None

    def kinds(self) -> bytes:
        """Return the `ValueType` of each key. This is faster than `raw_keys`."""
        return b"".join(_one("kind").findall(self.content, self.start, self.end))

    def stored(self) -> list[Stored]:
        return _one("expiry", "kind", "name", "value").findall(self.content, self.start, self.end)

    def names(self) -> list[bytes]:
        return [name[1:] for _, _, name, _ in self.stored()]


def plain_string(value: bytes) -> bytes:
    """Decode the string value of a `RawKey`, which must not be `COMPRESSED`."""
    if value[0] < FOURTEEN_BITS:
        return value[1:]
    if value[0] == FOURTEEN_BITS:
        return value[2:]
    return b"%d" % int.from_bytes(value[1:], "little", signed=True)
