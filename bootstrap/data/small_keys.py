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

FAST_PATH_MIN_BYTES = 1 << 20
"""Below this file size, compiling the regular expressions takes longer than reading the snapshot."""

_MIN_RUN_KEYS = 4
_MAX_RUN_KEYS = 2000
MAX_SMALL_STRING_BYTES = 255
_PACKED_NODE = 2
_NUMBER = rb"(?:[\x00-\x3f]|[\x40-\x7f].)"

_BLOB_TYPES = (
    ValueType.STRING, ValueType.SET_INTSET, ValueType.SET_LISTPACK, ValueType.HASH_ZIPLIST, ValueType.HASH_LISTPACK,
    ValueType.ZSET_ZIPLIST, ValueType.ZSET_LISTPACK, ValueType.LIST_ZIPLIST,
)  # fmt: skip

RawKey = tuple[bytes, bytes, bytes, bytes]
"""A key as stored in the file: expiry time (empty if none), type, length-prefixed name and value."""


def _byte(*codes: int) -> bytes:
    return b"[%b]" % b"".join(rb"\x%02x" % code for code in codes)


def _length_prefixed(sizes: Iterable[int], between: bytes = b"") -> bytes:
    """Return a pattern that matches a length byte from `sizes`, followed by that many bytes."""
    return b"(?:%b)" % b"|".join(rb"\x%02x%b.{%d}" % (size, between, size) for size in sizes)


def _string_pattern() -> bytes:
    short = range(FOURTEEN_BITS)
    longer = range(FOURTEEN_BITS, MAX_SMALL_STRING_BYTES + 1)
    forms = [
        _length_prefixed(short),
        *(b"%b.{%d}" % (_byte(code), size) for code, size in INTEGER_BYTES.items()),
        _byte(FOURTEEN_BITS) + _length_prefixed(longer),
        _byte(COMPRESSED) + _length_prefixed(short, between=_NUMBER),
    ]
    return b"(?:%b)" % b"|".join(forms)


def _record_pattern(*captured: str) -> bytes:
    """Return the pattern for a key, with a capture group for each `RawKey` field named in `captured`."""

    def part(name: str, pattern: bytes) -> bytes:
        return b"(%b)" % pattern if name in captured else b"(?:%b)" % pattern

    empty = {re.escape(value) for kind in _BLOB_TYPES for value in EMPTY_VALUES.get(kind, ())}
    blob = b"(?!%b)%b" % (b"|".join(sorted(empty)), _string_pattern())
    name = _length_prefixed(range(FOURTEEN_BITS))
    expiry = b"(?:%b%b|)" % (_byte(Opcode.EXPIRETIME_MS), part("expiry", b".{8}"))
    usage = b"(?:%b.|%b%b|)" % (_byte(Opcode.FREQ), _byte(Opcode.IDLE), _NUMBER)
    # A list's string is preceded by its node count, here one, and the node's container type. Other keys whose value
    # starts with these bytes are left to the general reader.
    node = _byte(1) + _byte(_PACKED_NODE)
    list_kind = _byte(ValueType.LIST_QUICKLIST_2)
    if captured:
        # `SmallKeys.match_at` has already checked that the types match their values.
        kind = part("kind", b".")
        return expiry + usage + kind + part("name", name) + part("value", b"(?:%b|)%b" % (node, _string_pattern()))
    return expiry + usage + b"(?:%b%b(?!%b)|%b%b%b)%b" % (_byte(*_BLOB_TYPES), name, node, list_kind, name, node, blob)


@cache
def _run_regex() -> re.Pattern[bytes]:
    return re.compile(b"(?:%b){%d,%d}" % (_record_pattern(), _MIN_RUN_KEYS, _MAX_RUN_KEYS), re.DOTALL)


@cache
def _key_regex(*captured: str) -> re.Pattern[bytes]:
    return re.compile(_record_pattern(*captured), re.DOTALL)


@dataclass(slots=True)
class SmallKeys:
    """A run of consecutive small keys in `content`, from `start` to `end`."""

    database: int
    content: mmap.mmap
    start: int
    end: int

    @classmethod
    def match_at(cls, content: mmap.mmap, pos: int, database: int) -> SmallKeys | None:
        """Return the run that starts at `pos`, or None if it is too short."""
        match = _run_regex().match(content, pos)
        return cls(database, content, pos, match.end()) if match else None

    def kinds(self) -> bytes:
        """Return the `ValueType` of each key. This is faster than `raw_keys`."""
        return b"".join(_key_regex("kind").findall(self.content, self.start, self.end))

    def raw_keys(self) -> list[RawKey]:
        return _key_regex("expiry", "kind", "name", "value").findall(self.content, self.start, self.end)

    def names(self) -> list[bytes]:
        return [name[1:] for _, _, name, _ in self.raw_keys()]


def decode_small_string(value: bytes) -> bytes:
    """Decode the string value of a `RawKey`, which must not be `COMPRESSED`."""
    if value[0] < FOURTEEN_BITS:
        return value[1:]
    if value[0] == FOURTEEN_BITS:
        return value[2:]
    return b"%d" % int.from_bytes(value[1:], "little", signed=True)
