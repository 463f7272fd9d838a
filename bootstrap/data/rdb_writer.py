"""Builds an RDB file from `DUMP` payloads, for servers that do not send a snapshot."""

from __future__ import annotations

from valkey_bootstrap.data.rdb_format import CHECKSUM_BYTES, FOOTER_BYTES, Opcode
from valkey_bootstrap.planning.server_versions import FIRST_FORMAT_OF_VALKEY

PLAIN_FORMAT = 9
"""The RDB version of a snapshot without keys."""

TRAILER = bytes([Opcode.END]) + bytes(CHECKSUM_BYTES)
"""The end of an RDB file without a checksum. Servers validate each value when they receive it."""

_64_BITS = b"\x81"
_LONGEST_SHORT_NUMBER = 63


def header(written_format: int) -> bytes:
    if written_format >= FIRST_FORMAT_OF_VALKEY:
        return b"VALKEY%03d" % written_format
    return b"REDIS%04d" % written_format


def format_of_dump(dump: bytes) -> int:
    return int.from_bytes(dump[-FOOTER_BYTES:-CHECKSUM_BYTES], "little")


def database_record(database: int) -> bytes:
    return bytes([Opcode.DATABASE]) + _number(database)


def function_record(code: bytes) -> bytes:
    return bytes([Opcode.FUNCTION]) + _text(code)


def key_record(name: bytes, dump: bytes, expiry: int) -> bytes:
    """Return the record for a key. `expiry` is Unix time in milliseconds, or 0 if the key does not expire."""
    kind = dump[:1]
    record = kind + _text(name) + dump[1:-FOOTER_BYTES]
    if expiry:
        return bytes([Opcode.EXPIRY_MILLISECONDS]) + expiry.to_bytes(8, "little") + record
    return record


def _text(text: bytes) -> bytes:
    return _number(len(text)) + text


def _number(number: int) -> bytes:
    if number <= _LONGEST_SHORT_NUMBER:
        return bytes([number])
    return _64_BITS + number.to_bytes(8)
