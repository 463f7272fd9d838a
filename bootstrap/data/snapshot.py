"""Finds the keys in an RDB snapshot without decoding their values.

A value has the same encoding in an RDB file and in a `RESTORE` payload, so it is enough to know where it ends: the
server validates and decodes it. This avoids starting a server on the file, and holding a second copy of the data in
memory.
"""

from __future__ import annotations

import mmap
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import IO

import anycrc  # type: ignore[import-untyped]

from valkey_bootstrap.data.mapped_file import APPEND_ONLY_ADVICE, MappedFile
from valkey_bootstrap.data.rdb_format import (
    ARRAY_ELEMENTS,
    ARRAY_VALUES,
    CHECKSUM_BYTES,
    COMPRESSED_MAGIC,
    EMPTY_VALUES,
    FIRST_FORMAT_WITH_CHECKSUM,
    FOOTER_BYTES,
    FULLY_KNOWN_FORMATS,
    HEADER_BYTES,
    LONGEST_EMPTY_VALUE,
    MODULE_END,
    MODULE_PARTS,
    NAMED_RECORDS,
    NUMBER,
    SCORE_AS_TEXT,
    SKIPPED_RECORDS,
    TEXT,
    VALUE_FORMATS,
    VERSION_BYTES,
    Opcode,
    Shape,
    first_format,
    format_of,
    module_type_name,
    name_unknown,
    value_formats,
)
from valkey_bootstrap.data.rdb_reader import FOURTEEN_BITS, RdbReader
from valkey_bootstrap.data.small_keys import WORTH_FROM_BYTES, SmallKeys
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.slots import SLOTS, key_slot

_crc64: Callable[..., int] = anycrc.Model("CRC64-REDIS").calc
"""Computes the checksum of bytes. The optional second argument is the checksum of the preceding bytes."""

_NO_CHECKSUM = bytes(CHECKSUM_BYTES)
"""What servers write with `rdbchecksum no`."""

DUMP_OVERHEAD = 1 + FOOTER_BYTES
"""The bytes that `RESTORE` needs around a value: its type before it, and the footer after it."""

_VERSIONS = {kind: first_format(kind).to_bytes(VERSION_BYTES, "little") for kind in VALUE_FORMATS}
"""The oldest RDB version of each type, so that servers also accept values from snapshots in an unsupported version."""

_EXPIRY_FORMS = {Opcode.EXPIRY_MILLISECONDS: (8, 1), Opcode.EXPIRY_SECONDS: (4, 1000)}
"""Opcode -> the size of the expiry time in bytes, and its unit in milliseconds."""

_LONG_RUN_BYTES = 10_000
_ONE_TEXT = (TEXT,)
_BASE_FACTS = (b"aof-base", b"aof-preamble")
"""The aux fields that are 1 if the snapshot is the base of an AOF."""

_FIRST_SPECIAL_SCORE = 253
"""A score length of this value or more means NaN or an infinity, and no string follows."""

_LONG_AGO = 1
"""Replaces an expiry time of 0 or less, which `RESTORE` would not treat as being in the past."""


# One instance is created per key, and a frozen class or `NamedTuple` is slower to construct.
@dataclass(slots=True)
class Key:
    """A key in a snapshot.

    Args:
        expiry: Unix time in milliseconds, or 0 if the key does not expire.
        kind: the `ValueType` of its value.
        start: the position of the value in the file.
        end: the position after the value.
    """

    database: int
    name: bytes
    expiry: int
    kind: int
    start: int
    end: int


def expiry_of(stored: bytes, unit: int = 1) -> int:
    """Decode an expiry time to Unix time in milliseconds. `unit` is the stored number's unit, in milliseconds."""
    return max(int.from_bytes(stored, "little", signed=True) * unit, _LONG_AGO)


def dump_of(kind: int, value: bytes) -> bytes:
    """Return the `RESTORE` payload for a value."""
    body = b"%c%b%b" % (kind, value, _VERSIONS[kind])
    return body + _crc64(body).to_bytes(CHECKSUM_BYTES, "little")


class UnknownData(UsageError):
    """A snapshot is intact, but contains data with an unknown layout. The server that wrote it can read it."""


class Snapshot(MappedFile, RdbReader[mmap.mmap]):
    """An RDB snapshot. With `only_database`, it yields only that database's keys, remapped to database 0.

    Reading all keys also verifies the checksum and populates the attributes below.

    Attributes:
        functions: the source code of its function libraries.
        is_aof_base: whether a server wrote it as the base of an AOF.
        trailing_bytes: the number of bytes in the file after the snapshot. Servers ignore them.
        other_databases: the number of keys per database that were skipped because of `only_database`.
    """

    def __init__(self, name: str, file: IO[bytes], *, only_database: int | None = None) -> None:
        super().__init__(name, file)
        beginning = self.content[:HEADER_BYTES]
        if beginning.startswith(COMPRESSED_MAGIC):
            hint = "let its server save with `rdbcompression yes`, or give HOST:PORT of that server"
            raise self._unknown("is compressed as a whole, which this tool cannot unpack", hint)
        self.format = format_of(beginning)
        if not self.format:
            raise self.unusable("is no snapshot of a server")
        self.only_database = only_database
        self.functions: set[bytes] = set()
        self.is_append_only_base = False
        self.bytes_behind = 0
        self.other_databases: Counter[int] = Counter()
        self._of_valkey = beginning.startswith(b"VALKEY")
        self._types = value_formats(of_valkey=self._of_valkey)
        self._checksum_bytes = CHECKSUM_BYTES if self.format >= FIRST_FORMAT_WITH_CHECKSUM else 0
        self._importing: set[int] = set()
        self._checked_end = 0
        self._long_runs: dict[int, int] = {}

    def _unknown(self, reason: str, hint: str) -> UnknownData:
        return UnknownData(f"`{self.name}` {reason}", code="bad-source", hint=hint)

    def _damaged(self, at: int) -> UsageError:
        """Return the error for a file that cannot be read beyond `pos`."""
        if self.is_whole():
            return self.unusable(f"is damaged at byte {at}", "copy it again")
        reason = "its checksum is wrong" if self._checksum_bytes else "its end is missing"
        return self.unusable(f"is cut off or damaged: {reason}", "copy it again, after the server has saved")

    def is_whole(self) -> bool:
        """Return whether the file ends with the EOF opcode and a valid checksum. This does not parse any keys."""
        return self._ends_at(len(self.content) - self._checksum_bytes - 1)

    def _ends_at(self, at: int) -> bool:
        """Return whether the EOF opcode is at `pos`, followed by a valid checksum."""
        if at == self._checked_end:
            return True
        stored = self.content[at + 1 : at + 1 + self._checksum_bytes]
        if at < HEADER_BYTES or self.content[at] != Opcode.END or len(stored) < self._checksum_bytes:
            return False
        if stored not in (b"", _NO_CHECKSUM) and stored != self._checksum(0, at + 1):
            return False
        self._checked_end = at
        return True

    def _checksum(self, start: int, end: int, before: bytes = b"", after: bytes = b"") -> bytes:
        checksum = _crc64(before)
        for piece in self.pieces(start, end):
            checksum = _crc64(piece, checksum)
        return _crc64(after, checksum).to_bytes(CHECKSUM_BYTES, "little")

    def dump_in_pieces(self, key: Key) -> Iterator[bytes]:
        """Yield the same bytes as `encode_dump`, without holding them all in memory."""
        kind = bytes([key.kind])
        version = _VERSIONS[key.kind]
        yield kind
        yield from self.pieces(key.start, key.end)
        yield version + self._checksum(key.start, key.end, before=kind, after=version)

    def module_type(self, key: Key) -> str:
        """Return the type name of a module value."""
        number, _ = self._read_number(key.start)
        return module_type_name(number)

    def read_keys(self) -> Iterator[Key | SmallKeys]:
        """Yield the keys to load. Raises `UsageError` on reaching corrupt data."""
        records = self._read_records()
        return records if self.only_database is None else self._of_one_database(records)

    def _of_one_database(self, keys: Iterator[Key | SmallKeys]) -> Iterator[Key | SmallKeys]:
        self.other_databases.clear()
        for key in keys:
            if key.database == self.only_database:
                key.database = 0
                yield key
            else:
                self.other_databases[key.database] += len(key.kinds()) if isinstance(key, SmallKeys) else 1

    def _read_records(self) -> Iterator[Key | SmallKeys]:
        """Yield all keys. A key's database and expiry time come from the records that precede it."""
        content = self.content
        known_types = self._types
        importing = self._importing
        is_large = len(content) >= WORTH_FROM_BYTES
        at = HEADER_BYTES
        database = 0
        expiry = 0
        try:
            while (kind := content[at]) != Opcode.END:
                if is_large and not (expiry or importing) and (small := self._small_keys_at(at, database)):
                    at = small.end
                    self.passed(at)
                    yield small
                    continue
                at += 1
                if kind in known_types:
                    name, start = self._read_text(at)
                    shape = known_types[kind].shape
                    # Most values are one short string, for which the general path takes a third of the total time.
                    if shape == _ONE_TEXT and content[start] < FOURTEEN_BITS:
                        at = start + 1 + content[start]
                    else:
                        at = self._skip(start, shape)
                    is_empty = at - start <= LONGEST_EMPTY_VALUE and content[start:at] in EMPTY_VALUES.get(kind, ())
                    if at >= self._release_at:
                        self.passed(at)
                    if not (is_empty or (importing and key_slot(name) in importing)):
                        yield Key(database, name, expiry, kind, start, at)
                    expiry = 0
                elif kind in _EXPIRY_FORMS:
                    size, unit = _EXPIRY_FORMS[kind]
                    expiry = expiry_of(content[at : at + size], unit)
                    at += size
                elif kind == Opcode.DATABASE:
                    database, at = self._read_number(at)
                    self.passed(at)
                else:
                    at = self._read_other_record(kind, at)
        except LookupError as error:
            raise self._damaged(at) from error
        self._check_end(at)

    def _small_keys_at(self, at: int, database: int) -> SmallKeys | None:
        """Return the run of small keys at `pos`, if any. The ends of long runs are cached for the next pass."""
        if at in self._long_runs:
            return SmallKeys(database, self.content, at, self._long_runs[at])
        small = SmallKeys.at(self.content, at, database)
        if small is not None and small.end - at >= _LONG_RUN_BYTES:
            self._long_runs[at] = small.end
        return small

    def _read_other_record(self, kind: int, at: int) -> int:
        """Return the position after a non-key record. An unknown layout is reported rather than guessed."""
        if kind in SKIPPED_RECORDS:
            return self._skip(at, SKIPPED_RECORDS[kind])
        if kind == Opcode.FUNCTION:
            code, at = self._read_text(at)
            self.functions.add(code)
            return at
        if kind == Opcode.AUX:
            return self._read_fact(at)
        if kind == Opcode.SLOT_IMPORT_OR_KEY_METADATA and self._of_valkey:
            return self._read_import(at)
        has_checksum = self.content[-CHECKSUM_BYTES:] != _NO_CHECKSUM and self._checksum_bytes
        may_be_intact = has_checksum or kind in NAMED_RECORDS or self.format not in FULLY_KNOWN_FORMATS
        if not (may_be_intact and self.is_whole()):
            raise KeyError(kind)
        reason = f"has {name_unknown(kind, of_valkey=self._of_valkey)} at byte {at - 1}, which this tool cannot read"
        raise self._unknown(reason, "start a server of the same version on this file, and load its HOST:PORT")

    def _read_fact(self, at: int) -> int:
        name, at = self._read_text(at)
        value, at = self._read_text(at)
        if name in _BASE_FACTS and value == b"1":
            self.is_append_only_base = True
        return at

    def _read_import(self, at: int) -> int:
        """Record the slots that the server was importing. It has only some of their keys; the old owner has all."""
        _job, at = self._read_text(at)
        ranges, at = self._read_number(at)
        for _ in range(ranges):
            first, at = self._read_number(at)
            last, at = self._read_number(at)
            self._importing.update(range(first, min(last + 1, SLOTS)))
        return at

    def _check_end(self, at: int) -> None:
        if not self._ends_at(at):
            raise self._damaged(at)
        end = at + 1 + self._checksum_bytes
        self.bytes_behind = len(self.content) - end
        if re.match(rb"\*\d+\r\n\$|#TS:\d", self.content[end : end + HEADER_BYTES * 2]):
            raise self.unusable("is an append-only file: a snapshot with commands behind it", APPEND_ONLY_ADVICE)

    def _skip(self, at: int, shape: Shape) -> int:
        """Skip the fields of a layout, and return the position after them."""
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
