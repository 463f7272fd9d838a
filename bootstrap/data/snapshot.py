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

from valkey_bootstrap.data import rdb_format as rdb
from valkey_bootstrap.data.mapped_file import AOF_HINT, MappedFile
from valkey_bootstrap.data.rdb_format import NUMBER, STRING, Opcode, RecordLayout, ValueType
from valkey_bootstrap.data.rdb_reader import FOURTEEN_BITS, RdbReader, first_listpack_number
from valkey_bootstrap.data.small_keys import FAST_PATH_MIN_BYTES, SmallKeys
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.site import parse_version
from valkey_bootstrap.planning.slots import SLOTS, key_slot

_crc64: Callable[..., int] = anycrc.Model("CRC64-REDIS").calc
"""Computes the checksum of bytes. The optional second argument is the checksum of the preceding bytes."""

_NO_CHECKSUM = bytes(rdb.CHECKSUM_BYTES)
"""What servers write with `rdbchecksum no`."""

DUMP_OVERHEAD = 1 + rdb.FOOTER_BYTES
"""The bytes that `RESTORE` needs around a value: its type before it, and the footer after it."""

_DUMP_VERSIONS = {kind: form.since.to_bytes(rdb.VERSION_BYTES, "little") for kind, form in rdb.VALUE_FORMATS.items()}
"""The oldest RDB version of each type, so that servers also accept values from snapshots in an unsupported version."""

_EXPIRY_ENCODINGS = {Opcode.EXPIRETIME_MS: (8, 1), Opcode.EXPIRETIME: (4, 1000)}
"""Opcode -> the size of the expiry time in bytes, and its unit in milliseconds."""

_LONG_RUN_BYTES = 10_000
_SINGLE_STRING = (STRING,)
_NAMES_AS_STRINGS = b"\x01"  # tells `RESTORE` that a template follows as a count and that many field names
_AOF_BASE_FIELDS = (b"aof-base", b"aof-preamble")
"""The aux fields that are 1 if the snapshot is the base of an AOF."""
_FIRST_VERSION_WITH_SLOT_INFO = {b"valkey-ver": (8, 0, 0), b"redis-ver": (7, 4, 0)}
"""The aux field with a server's version -> the version from which it lists its slots in cluster mode."""
_PADDING = re.compile(rb"(?:[\da-f]{40})?[\s\0]*+")
"""What may follow a snapshot without being data. `valkey-cli --rdb -` leaves an EOF marker of 40 characters."""

_FIRST_SPECIAL_SCORE = 253
"""A score length of this value or more means NaN or an infinity, and no string follows."""

_MIN_EXPIRY = 1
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
        template: the field names that `RESTORE` needs before the value, for one of the `TEMPLATE_HASHES`.
    """

    database: int
    name: bytes
    expiry: int
    kind: int
    start: int
    end: int
    template: bytes
    no_evict: bool


def decode_expiry(stored: bytes, unit: int = 1) -> int:
    """Decode an expiry time to Unix time in milliseconds. `unit` is the stored number's unit, in milliseconds."""
    return max(int.from_bytes(stored, "little", signed=True) * unit, _MIN_EXPIRY)


def encode_dump(kind: int, value: bytes, version: bytes = b"") -> bytes:
    """Return the `RESTORE` payload for a value. Its RDB version is by default the oldest with its type."""
    body = b"%c%b%b" % (rdb.TEMPLATE_HASHES.get(kind, kind), value, version or _DUMP_VERSIONS[kind])
    return body + _crc64(body).to_bytes(rdb.CHECKSUM_BYTES, "little")


class UnsupportedData(UsageError):
    """A snapshot is intact, but contains data with an unknown layout. The server that wrote it can read it."""


class Snapshot(MappedFile, RdbReader[mmap.mmap]):
    """An RDB snapshot. With `only_database`, it yields only that database's keys, remapped to database 0.

    Reading all keys also verifies the checksum and populates the attributes below.

    Attributes:
        functions: the source code of its function libraries.
        is_aof_base: whether a server wrote it as the base of an AOF.
        trailing_bytes: the size of other data in the file after the snapshot, such as a second one. Servers ignore it.
        other_databases: the number of keys per database that were skipped because of `only_database`.
    """

    def __init__(self, name: str, file: IO[bytes], *, only_database: int | None = None) -> None:
        super().__init__(name, file)
        header = self.content[: rdb.HEADER_BYTES]
        if header.startswith(rdb.COMPRESSED_MAGIC):
            hint = "save it again with `rdbcompression yes`, or pass the server's HOST:PORT"
            raise self._unsupported_error("uses whole-file compression, which this tool cannot read", hint)
        self.rdb_version = rdb.parse_rdb_version(header)
        if not self.rdb_version:
            self.close()
            raise self.source_error("is not an RDB snapshot")
        self.only_database = only_database
        self.dump_version = b""  # for `encode_dump`, if the target needs it
        self.functions: set[bytes] = set()
        self.is_aof_base = False
        self.trailing_bytes = 0
        self.other_databases: Counter[int] = Counter()
        self._would_list_slots = False
        self._lists_slots = False
        self._is_valkey = header.startswith(b"VALKEY")
        self._types = rdb.value_formats(is_valkey=self._is_valkey)
        self._checksum_bytes = rdb.CHECKSUM_BYTES if self.rdb_version >= rdb.FIRST_VERSION_WITH_CHECKSUM else 0
        self._importing: set[int] = set()
        self._templates: dict[int, slice] = {}
        self._checked_end = 0
        self._long_runs: dict[int, int] = {}

    @property
    def may_be_shard(self) -> bool:
        """Whether a server in cluster mode may have written it. This is only known once all keys have been read."""
        return self._lists_slots or not self._would_list_slots

    def _unsupported_error(self, reason: str, hint: str) -> UnsupportedData:
        return UnsupportedData(f"`{self.name}` {reason}", code="bad-source", hint=hint)

    def _corruption_error(self, pos: int) -> UsageError:
        """Return the error for a file that cannot be read beyond `pos`."""
        if self.is_intact():
            return self.source_error(f"is damaged at byte {pos}", "copy it again")
        reason = "checksum mismatch" if self._checksum_bytes else "unexpected end of file"
        return self.source_error(f"is truncated or damaged: {reason}", "copy it again once the server finishes saving")

    def is_intact(self) -> bool:
        """Return whether the file ends with the EOF opcode and a valid checksum. This does not parse any keys."""
        return self._ends_at(len(self.content) - self._checksum_bytes - 1)

    def _ends_at(self, pos: int) -> bool:
        """Return whether the EOF opcode is at `pos`, followed by a valid checksum."""
        if pos == self._checked_end:
            return True
        stored = self.content[pos + 1 : pos + 1 + self._checksum_bytes]
        if pos < rdb.HEADER_BYTES or self.content[pos] != Opcode.EOF or len(stored) < self._checksum_bytes:
            return False
        if stored not in (b"", _NO_CHECKSUM) and stored != self._checksum(0, pos + 1):
            return False
        self._checked_end = pos
        return True

    def _checksum(self, start: int, end: int, before: bytes = b"", after: bytes = b"") -> bytes:
        checksum = _crc64(before)
        for chunk in self.iter_chunks(start, end):
            checksum = _crc64(chunk, checksum)
        return _crc64(after, checksum).to_bytes(rdb.CHECKSUM_BYTES, "little")

    def iter_dump_chunks(self, key: Key) -> Iterator[bytes]:
        """Yield the same bytes as `encode_dump`, without holding them all in memory."""
        head = bytes([rdb.TEMPLATE_HASHES.get(key.kind, key.kind)]) + key.template
        version = self.dump_version or _DUMP_VERSIONS[key.kind]
        yield head
        yield from self.iter_chunks(key.start, key.end)
        yield version + self._checksum(key.start, key.end, before=head, after=version)

    def module_type(self, key: Key) -> str:
        """Return the type name of a module value."""
        module_id, _ = self._read_number(key.start)
        return rdb.module_type_name(module_id)

    def read_keys(self) -> Iterator[Key | SmallKeys]:
        """Yield the keys to load. Raises `UsageError` on reaching corrupt data."""
        records = self._read_records()
        return records if self.only_database is None else self._filter_database(records)

    def _filter_database(self, keys: Iterator[Key | SmallKeys]) -> Iterator[Key | SmallKeys]:
        self.other_databases.clear()
        for key in keys:
            if key.database == self.only_database:
                key.database = 0
                yield key
            else:
                self.other_databases[key.database] += len(key.kinds()) if isinstance(key, SmallKeys) else 1

    def _read_records(self) -> Iterator[Key | SmallKeys]:  # noqa: PLR0912 - a call per key would be slower
        """Yield all keys. A key's database, expiry time and protection come from the records that precede it."""
        content = self.content
        known_types = self._types
        importing = self._importing
        is_large = len(content) >= FAST_PATH_MIN_BYTES
        pos = rdb.HEADER_BYTES
        database = 0
        expiry = 0
        no_evict = False
        try:
            while (kind := content[pos]) != Opcode.EOF:
                if is_large and not (expiry or no_evict or importing) and (small := self._small_keys_at(pos, database)):
                    pos = small.end
                    self.release_pages(pos)
                    yield small
                    continue
                pos += 1
                if kind in known_types:
                    name, start = self._read_string(pos)
                    layout = known_types[kind].layout
                    template = b""
                    # Most values are one short string, for which the general path takes a third of the total time.
                    if layout == _SINGLE_STRING and content[start] < FOURTEEN_BITS:
                        pos = start + 1 + content[start]
                    elif kind in rdb.TEMPLATE_HASHES:
                        names, start, pos = self._read_template_hash(kind, start)
                        template = _NAMES_AS_STRINGS + content[names]
                    else:
                        pos = self._skip(start, layout)
                    is_short = pos - start <= rdb.MAX_EMPTY_VALUE_BYTES
                    is_empty = is_short and content[start:pos] in rdb.EMPTY_VALUES.get(kind, ())
                    if pos >= self._release_at:
                        self.release_pages(pos)
                    if not (is_empty or (importing and key_slot(name) in importing)):
                        yield Key(database, name, expiry, kind, start, pos, template, no_evict)
                    expiry = 0
                    no_evict = False
                elif kind == Opcode.KEY_NO_EVICT and not self._is_valkey:
                    no_evict = True
                elif kind in _EXPIRY_ENCODINGS:
                    size, unit = _EXPIRY_ENCODINGS[kind]
                    expiry = decode_expiry(content[pos : pos + size], unit)
                    pos += size
                elif kind == Opcode.SELECTDB:
                    database, pos = self._read_number(pos)
                    self.release_pages(pos)
                else:
                    pos = self._read_other_record(kind, pos)
        except LookupError as error:
            raise self._corruption_error(pos) from error
        self._check_end(pos)

    def _read_template_hash(self, kind: int, pos: int) -> tuple[slice, int, int]:
        """Return where the field names of a hash are, and the start and end of its values."""
        if kind == ValueType.HASH_TMPL_LP_REF:
            listpack, end = self._read_string(pos)
            return self._templates[first_listpack_number(listpack)], pos, end
        template_id, start = self._read_number(pos)
        names = self._templates[template_id]
        count, _ = self._read_number(names.start)
        return names, start, self._skip(start, (STRING,) * count)

    def _small_keys_at(self, pos: int, database: int) -> SmallKeys | None:
        """Return the run of small keys at `pos`, if any. The ends of long runs are cached for the next pass."""
        if pos in self._long_runs:
            return SmallKeys(database, self.content, pos, self._long_runs[pos])
        small = SmallKeys.match_at(self.content, pos, database)
        if small is not None and small.end - pos >= _LONG_RUN_BYTES:
            self._long_runs[pos] = small.end
        return small

    def _read_other_record(self, kind: int, pos: int) -> int:
        """Return the position after a non-key record. An unknown layout is reported rather than guessed."""
        if kind == Opcode.SLOT_INFO:
            self._lists_slots = True
        if kind in rdb.SKIPPED_RECORDS:
            return self._skip(pos, rdb.SKIPPED_RECORDS[kind])
        if kind == Opcode.FUNCTION:
            code, pos = self._read_string(pos)
            self.functions.add(code)
            return pos
        if kind == Opcode.AUX:
            return self._read_aux_field(pos)
        if kind == Opcode.SLOT_IMPORT_OR_KEY_METADATA and self._is_valkey:
            return self._read_slot_import(pos)
        if kind == Opcode.HASH_TEMPLATE and not self._is_valkey:
            template_id, start = self._read_number(pos)
            pos = self._skip(start, rdb.TEMPLATE_NAMES)
            self._templates[template_id] = slice(start, pos)
            return pos
        has_checksum = self.content[-rdb.CHECKSUM_BYTES :] != _NO_CHECKSUM and self._checksum_bytes
        may_be_intact = (
            has_checksum or kind in rdb.UNSUPPORTED_RECORDS or self.rdb_version not in rdb.FULLY_KNOWN_VERSIONS
        )
        if not (may_be_intact and self.is_intact()):
            raise KeyError(kind)
        reason = (
            f"has {rdb.describe_record(kind, is_valkey=self._is_valkey)} at byte {pos - 1}, which this tool cannot read"
        )
        # A running server sends the same format, so loading from one would not help.
        hint = "delete that data from a copy of the source, and load the copy; transfer such keys with DUMP and RESTORE"
        raise self._unsupported_error(reason, hint)

    def _read_aux_field(self, pos: int) -> int:
        name, pos = self._read_string(pos)
        value, pos = self._read_string(pos)
        if name in _AOF_BASE_FIELDS and value == b"1":
            self.is_aof_base = True
        elif name == b"slot-info":
            self._lists_slots = True
        elif name in _FIRST_VERSION_WITH_SLOT_INFO:
            version = parse_version(value.decode(errors="replace"))
            self._would_list_slots = version >= _FIRST_VERSION_WITH_SLOT_INFO[name]
        return pos

    def _read_slot_import(self, pos: int) -> int:
        """Record the slots that the server was importing. It has only some of their keys; the old owner has all."""
        _job, pos = self._read_string(pos)
        ranges, pos = self._read_number(pos)
        for _ in range(ranges):
            first, pos = self._read_number(pos)
            last, pos = self._read_number(pos)
            self._importing.update(range(first, min(last + 1, SLOTS)))
        return pos

    def _check_end(self, pos: int) -> None:
        if not self._ends_at(pos):
            raise self._corruption_error(pos)
        end = pos + 1 + self._checksum_bytes
        self.trailing_bytes = 0 if _PADDING.fullmatch(self.content, end) else len(self.content) - end
        if re.match(rb"\*\d+\r\n\$|#TS:\d", self.content[end : end + rdb.HEADER_BYTES * 2]):
            raise self.source_error("is an AOF: an RDB preamble followed by commands", AOF_HINT)

    def _skip(self, pos: int, layout: RecordLayout) -> int:
        """Skip the fields of a layout, and return the position after them."""
        for part in layout:
            if part == STRING:
                _, pos = self._string_bounds(pos)
            elif part == NUMBER:
                _, pos = self._read_number(pos)
            elif isinstance(part, int):
                pos += part
            elif isinstance(part, tuple):
                count, pos = self._read_number(pos)
                for _ in range(count):
                    pos = self._skip(pos, part)
                    self.release_pages(pos)
            elif part == rdb.SCORE_AS_STRING:
                pos = self._skip_score(pos)
            elif part == rdb.ARRAY_ELEMENTS:
                pos = self._skip_array(pos)
            else:
                pos = self._skip_module_data(pos)
        if pos > len(self.content):
            raise IndexError(pos)
        return pos

    def _skip_score(self, pos: int) -> int:
        length = self.content[pos]
        if length >= _FIRST_SPECIAL_SCORE:
            return pos + 1
        return pos + 1 + length

    def _skip_array(self, pos: int) -> int:
        count, pos = self._read_number(pos)
        has_next_index, pos = self._read_number(pos)
        if has_next_index:
            _, pos = self._read_number(pos)
        for _ in range(count):
            _index, pos = self._read_number(pos)
            kind, pos = self._read_number(pos)
            pos = self._skip(pos, rdb.ARRAY_VALUES[kind])
            self.release_pages(pos)
        return pos

    def _skip_module_data(self, pos: int) -> int:
        while self.content[pos] != rdb.MODULE_END:
            pos = self._skip(pos + 1, rdb.MODULE_FIELDS[self.content[pos]])
            self.release_pages(pos)
        return pos + 1
