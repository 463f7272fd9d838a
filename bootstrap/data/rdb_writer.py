"""Builds an RDB file from `DUMP` payloads, for servers that do not send a snapshot."""

from __future__ import annotations

from valkey_bootstrap.data.rdb_format import CHECKSUM_BYTES, FOOTER_BYTES, Opcode
from valkey_bootstrap.planning.server_versions import FIRST_VALKEY_RDB_VERSION

DEFAULT_RDB_VERSION = 9
"""The RDB version of a snapshot without keys."""

TRAILER = bytes([Opcode.EOF]) + bytes(CHECKSUM_BYTES)
"""The end of an RDB file without a checksum. Servers validate each value when they receive it."""

_64_BITS = b"\x81"
_MAX_6_BIT_NUMBER = 63


def encode_header(version: int) -> bytes:
    if version >= FIRST_VALKEY_RDB_VERSION:
        return b"VALKEY%03d" % version
    return b"REDIS%04d" % version


def parse_dump_version(dump: bytes) -> int:
    return int.from_bytes(dump[-FOOTER_BYTES:-CHECKSUM_BYTES], "little")


def database_record(database: int) -> bytes:
    return bytes([Opcode.SELECTDB]) + _encode_number(database)


def function_record(code: bytes) -> bytes:
    return bytes([Opcode.FUNCTION]) + _encode_string(code)


def key_record(name: bytes, dump: bytes, expiry: int) -> bytes:
    """Return the record for a key. `expiry` is Unix time in milliseconds, or 0 if the key does not expire."""
    kind = dump[:1]
    record = kind + _encode_string(name) + dump[1:-FOOTER_BYTES]
    if expiry:
        return bytes([Opcode.EXPIRETIME_MS]) + expiry.to_bytes(8, "little") + record
    return record


def _encode_string(value: bytes) -> bytes:
    return _encode_number(len(value)) + value


def _encode_number(number: int) -> bytes:
    if number <= _MAX_6_BIT_NUMBER:
        return bytes([number])
    return _64_BITS + number.to_bytes(8)
