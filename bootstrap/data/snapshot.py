"""Finds the keys in a snapshot (an RDB file), without decoding their values.

A value has the same bytes in a snapshot and in `RESTORE`. So it is enough to know where it ends: servers check and
decode it. That needs neither a server to start on the file, nor memory for a second copy of the data.
"""

from __future__ import annotations

import mmap
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import IO

import anycrc  # type: ignore[import-untyped]

from valkey_bootstrap.data.files import MappedFile
from valkey_bootstrap.data.rdb_format import (
    ARRAY_ELEMENTS,
    ARRAY_VALUES,
    COMPRESSED_MAGIC,
    FULLY_KNOWN_FORMATS,
    HEADER_BYTES,
    MODULE_END,
    MODULE_PARTS,
    NUMBER,
    SCORE_AS_TEXT,
    SKIPPED_RECORDS,
    TEXT,
    Opcode,
    Shape,
    ValueType,
    format_of,
    name_unknown,
    value_formats,
)
from valkey_bootstrap.data.rdb_reader import FOURTEEN_BITS, RdbReader
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.slots import key_slot

_crc64: Callable[..., int] = anycrc.Model("CRC64-REDIS").calc
"""Returns the checksum of bytes. A second argument is that of the bytes before them."""

_VERSION_BYTES = 2
_CHECKSUM_BYTES = 8
_TRAILER_BYTES = 1 + _CHECKSUM_BYTES
"""A snapshot ends with `Opcode.END` and the checksum."""
_NO_CHECKSUM = bytes(_CHECKSUM_BYTES)
"""What servers write with `rdbchecksum no`."""

DUMP_OVERHEAD = 1 + _VERSION_BYTES + _CHECKSUM_BYTES
"""The bytes that `RESTORE` needs around a value: its type before it, the format's version and a checksum after it."""

_FIRST_SPECIAL_SCORE = 253
"""From here on, the length of a score stands for NaN or an infinity, and no text follows."""

_LONG_AGO = 1
"""Replaces the expiry time 0, which would mean that the key does not expire."""


# A snapshot has one for each key: a frozen class or a `NamedTuple` takes longer to create.
@dataclass(slots=True)
class Key:
    """A key of a snapshot.

    Args:
        expiry: the time in milliseconds since 1970, 0 if the key does not expire.
        kind: the `ValueType` of its value.
        start: where the value begins in the file.
        end: the position after the value.
    """

    database: int
    name: bytes
    expiry: int
    kind: int
    start: int
    end: int


@dataclass(slots=True)
class Contents:
    """What a snapshot holds. `keys` counts by database, and `largest` is the size of the largest value."""

    keys: Counter[int] = field(default_factory=Counter)
    slots: set[int] = field(default_factory=set)
    largest: int = 0
    needs_modules: bool = False


class UnknownData(UsageError):
    """A snapshot is whole, but has something whose layout is not known here. Its own server can read it."""


class Snapshot(MappedFile, RdbReader[mmap.mmap]):
    """A snapshot whose checksum is right. `functions` has the code of its libraries once all keys were read."""

    def __init__(self, name: str, file: IO[bytes]) -> None:
        super().__init__(name, file)
        beginning = self.content[:HEADER_BYTES]
        if beginning.startswith(COMPRESSED_MAGIC):
            hint = "let its server save with `rdbcompression yes`, or give HOST:PORT of that server"
            raise self._unknown("is compressed as a whole, which this tool cannot unpack", hint)
        self.format = format_of(beginning)
        if not self.format:
            raise self.unusable("is no snapshot of a server")
        self._of_valkey = beginning.startswith(b"VALKEY")
        self._version = self.format.to_bytes(_VERSION_BYTES, "little")
        self.functions: set[bytes] = set()
        if not self._is_whole():
            raise self.unusable(
                "is cut off or damaged: its checksum is wrong", "copy it again, after the server has saved"
            )

    def _unknown(self, reason: str, hint: str) -> UnknownData:
        return UnknownData(f"`{self.name}` {reason}", code="bad-source", hint=hint)

    def _skip_record(self, kind: int, at: int) -> int:
        """Return the position after a record that is not loaded. One with an unknown layout is named, not guessed."""
        if kind in SKIPPED_RECORDS:
            return self._skip(at, SKIPPED_RECORDS[kind])
        if self.format in FULLY_KNOWN_FORMATS and kind != Opcode.SLOT_IMPORT_OR_KEY_METADATA:
            raise KeyError(kind)
        reason = f"has {name_unknown(kind, of_valkey=self._of_valkey)} at byte {at - 1}, which this tool cannot read"
        raise self._unknown(reason, "start a server of the same version on this file")

    def _is_whole(self) -> bool:
        if self.content[-_TRAILER_BYTES] != Opcode.END:
            return False
        checksum = self._checksum(0, len(self.content) - _CHECKSUM_BYTES)
        return self.content[-_CHECKSUM_BYTES:] in (_NO_CHECKSUM, checksum)

    def _checksum(self, start: int, end: int, before: bytes = b"", after: bytes = b"") -> bytes:
        checksum = _crc64(before)
        for piece in self.pieces(start, end):
            checksum = _crc64(piece, checksum)
        return _crc64(after, checksum).to_bytes(_CHECKSUM_BYTES, "little")

    def dump(self, key: Key) -> bytes:
        """Return the value of a key as `RESTORE` takes it."""
        body = b"%c%b%b" % (key.kind, self.content[key.start : key.end], self._version)
        return body + _crc64(body).to_bytes(_CHECKSUM_BYTES, "little")

    def dump_in_pieces(self, key: Key) -> Iterator[bytes]:
        """Yield the bytes of `dump`, without having all of them in memory."""
        kind = bytes([key.kind])
        yield kind
        yield from self.pieces(key.start, key.end)
        yield self._version + self._checksum(key.start, key.end, before=kind, after=self._version)

    def survey(self, *, with_slots: bool) -> Contents:
        contents = Contents()
        # Counting in a `Counter` is slower.
        key_counts: defaultdict[int, int] = defaultdict(int)
        for key in self.read_keys():
            key_counts[key.database] += 1
            if with_slots:
                contents.slots.add(key_slot(key.name))
            value_size = key.end - key.start
            if value_size > contents.largest:  # noqa: PLR1730 - a call of `max` for every key is slower
                contents.largest = value_size
            if key.kind == ValueType.MODULE:
                contents.needs_modules = True
        contents.keys.update(key_counts)
        return contents

    def read_keys(self) -> Iterator[Key]:
        """Yield all keys. Records before a key give its database and its expiry time."""
        content = self.content
        known_types = value_formats(of_valkey=self._of_valkey)
        at = HEADER_BYTES
        database = 0
        expiry = 0
        try:
            while (kind := content[at]) != Opcode.END:
                at += 1
                if kind in known_types:
                    name, start = self._read_text(at)
                    # Most values are short strings, for which the general way takes a third of all the time.
                    if kind == ValueType.STRING and content[start] < FOURTEEN_BITS:
                        at = start + 1 + content[start]
                    else:
                        at = self._skip(start, known_types[kind].shape)
                    if at >= self._release_at:
                        self.passed(at)
                    yield Key(database, name, expiry, kind, start, at)
                    expiry = 0
                elif kind == Opcode.EXPIRY_MILLISECONDS:
                    expiry = int.from_bytes(content[at : at + 8], "little") or _LONG_AGO
                    at += 8
                elif kind == Opcode.EXPIRY_SECONDS:
                    expiry = int.from_bytes(content[at : at + 4], "little") * 1000 or _LONG_AGO
                    at += 4
                elif kind == Opcode.DATABASE:
                    database, at = self._read_number(at)
                    self.passed(at)
                elif kind == Opcode.FUNCTION:
                    code, at = self._read_text(at)
                    self.functions.add(code)
                else:
                    at = self._skip_record(kind, at)
        except LookupError as error:
            raise self.unusable(f"is damaged at byte {at}, or has a kind of data there that is not known") from error
        if at != len(content) - _TRAILER_BYTES:
            raise self.unusable(f"is damaged at byte {at}")

    def _skip(self, at: int, shape: Shape) -> int:
        """Return the position after the parts of a shape."""
        for part in shape:
            if part == TEXT:
                _, at = self._text_bounds(at)
            elif part == NUMBER:
                _, at = self._read_number(at)
            elif isinstance(part, int):
                at += part
            elif isinstance(part, tuple):
                count, at = self._read_number(at)
                for _ in range(count):
                    at = self._skip(at, part)
                    self.passed(at)
            elif part == SCORE_AS_TEXT:
                at = self._skip_score(at)
            elif part == ARRAY_ELEMENTS:
                at = self._skip_array(at)
            else:
                at = self._skip_module_data(at)
        if at > len(self.content):
            raise IndexError(at)
        return at

    def _skip_score(self, at: int) -> int:
        length = self.content[at]
        if length >= _FIRST_SPECIAL_SCORE:
            return at + 1
        return at + 1 + length

    def _skip_array(self, at: int) -> int:
        count, at = self._read_number(at)
        has_next_index, at = self._read_number(at)
        if has_next_index:
            _, at = self._read_number(at)
        for _ in range(count):
            _index, at = self._read_number(at)
            kind, at = self._read_number(at)
            at = self._skip(at, ARRAY_VALUES[kind])
            self.passed(at)
        return at

    def _skip_module_data(self, at: int) -> int:
        while self.content[at] != MODULE_END:
            at = self._skip(at + 1, MODULE_PARTS[self.content[at]])
            self.passed(at)
        return at + 1
