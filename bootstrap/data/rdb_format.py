"""Describes the records of an RDB file in just enough detail to find where each one ends.

A record begins with one byte: a `ValueType` for a key and its value, or an `Opcode` for anything else. The numbers come
from rdb.h, and the layouts from `rdbSaveObject`. They are plain integers because the reader compares them for every
key, and enum members are slower to look up.
"""

from __future__ import annotations

import re
from typing import NamedTuple, TypeAlias

from valkey_bootstrap.planning.server_versions import FIRST_VALKEY_RDB_VERSION

MAGIC = re.compile(rb"(?:REDIS0|VALKEY)(\d{3})")
"""The signature at the start of an RDB file. The group captures the RDB version."""

HEADER_BYTES = 9
CHECKSUM_BYTES = 8
VERSION_BYTES = 2
FOOTER_BYTES = VERSION_BYTES + CHECKSUM_BYTES
"""The size of the footer of a `DUMP` or `RESTORE` payload: the RDB version and a checksum."""

FIRST_VERSION_WITH_CHECKSUM = 5

COMPRESSED_MAGIC = b"VCS"
"""The signature of an RDB file that is compressed as a whole (`rdbcompression lz4` in Valkey 9.2)."""

_FIRST_COMPRESSED_VERSION = 81


def parse_rdb_version(prefix: bytes) -> int:
    """Return the RDB version from a file's first bytes: 0 if it is not an RDB file, a lower bound if compressed."""
    if prefix.startswith(COMPRESSED_MAGIC):
        return _FIRST_COMPRESSED_VERSION
    magic = MAGIC.match(prefix)
    return int(magic[1]) if magic else 0


class ValueType:
    """The value encodings: `RDB_TYPE_...`."""

    STRING = 0
    LIST = 1
    SET = 2
    ZSET = 3
    HASH = 4
    ZSET_2 = 5
    MODULE_PRE_GA = 6
    MODULE = 7
    HASH_ZIPMAP = 9
    LIST_ZIPLIST = 10
    SET_INTSET = 11
    ZSET_ZIPLIST = 12
    HASH_ZIPLIST = 13
    LIST_QUICKLIST = 14
    STREAM_LISTPACKS = 15
    HASH_LISTPACK = 16
    ZSET_LISTPACK = 17
    LIST_QUICKLIST_2 = 18
    STREAM_LISTPACKS_2 = 19
    SET_LISTPACK = 20
    STREAM_LISTPACKS_3 = 21
    HASH_2 = 22
    PATH_HASH = 23
    HASH_METADATA = 24
    HASH_LISTPACK_EX = 25
    STREAM_LISTPACKS_4 = 26
    STREAM_LISTPACKS_5 = 27
    ARRAY = 28
    HASH_TMPL_LP_REF = 30
    HASH_TMPL_ARRAY_REF = 32
    BITMAP = 33
    SET_LISTPACK_EX = 34
    SET_METADATA = 35


class Opcode:
    """The record types other than keys: `RDB_OPCODE_...`."""

    KEY_NO_EVICT = 241
    HASH_TEMPLATE = 242
    SLOT_IMPORT_OR_KEY_METADATA = 243
    SLOT_INFO = 244
    FUNCTION = 245
    FUNCTION_PRE_GA = 246
    MODULE_AUX = 247
    IDLE = 248
    FREQ = 249
    AUX = 250
    RESIZEDB = 251
    EXPIRETIME_MS = 252
    EXPIRETIME = 253
    SELECTDB = 254
    EOF = 255


TEMPLATE_HASHES = {ValueType.HASH_TMPL_LP_REF: 29, ValueType.HASH_TMPL_ARRAY_REF: 31}
"""The hashes whose field names are in a `HASH_TEMPLATE` record -> the type that includes them, for `RESTORE`."""

NO_EVICT_VERSION = 17
"""The RDB version of the first release that can protect a key from eviction."""

RecordLayout: TypeAlias = "tuple[str | int | RecordLayout, ...]"
"""The fields of a record. Each is one of the five constants below, a size in bytes, or a `_repeated` layout."""

STRING = "text"
NUMBER = "number"
SCORE_AS_STRING = "score"
MODULE_DATA = "module"
ARRAY_ELEMENTS = "array"
_PAIR = (STRING, STRING)

# The sizes of fixed-length fields, in bytes.
_FLOAT = 4
_DOUBLE = 8
_TIME = 8
_STREAM_ID = 16


def _repeated(*parts: str | int | RecordLayout) -> RecordLayout:
    """Return the layout of a count followed by that many repetitions of `parts`."""
    return parts


def _stream_layout(*, numbers: int, group_numbers: int, consumer_times: int, released: bool = False) -> RecordLayout:
    """Return the layout of a stream. Stream versions differ in how many numbers and timestamps they store.

    With `released`, each consumer group also lists the entries released by `XNACK`.
    """
    entries = _repeated(STRING, STRING)
    pending = _repeated(_STREAM_ID + _TIME, NUMBER)
    consumers = _repeated(STRING, consumer_times * _TIME, _repeated(_STREAM_ID))
    group = _repeated(STRING, *[NUMBER] * group_numbers, pending, consumers)
    if released:
        group += (_repeated(_STREAM_ID),)
    return (entries, *[NUMBER] * numbers, group)


_PRODUCERS: RecordLayout = (NUMBER, NUMBER, _repeated(STRING, _repeated(STRING, NUMBER, NUMBER)), NUMBER, NUMBER)
"""The state that a stream stores for `XADD IDMP`: two limits, each producer's entries, and two counters."""

_STREAM_2 = _stream_layout(numbers=8, group_numbers=3, consumer_times=1)
_STREAM_3 = _stream_layout(numbers=8, group_numbers=3, consumer_times=2)
_STREAM_5: RecordLayout = (*_stream_layout(numbers=8, group_numbers=3, consumer_times=2, released=True), *_PRODUCERS)
TEMPLATE_NAMES: RecordLayout = (_repeated(STRING),)


class ValueFormat(NamedTuple):
    """A value's type name as reported by `TYPE` ("" for a module value), and its layout."""

    type_name: str
    layout: RecordLayout
    since: int = 9  # the oldest RDB version with this type, whose encoding is the same in all later versions
    expiring: str = ""  # its elements, if they have expiry times: the key disappears when the last one expires


VALUE_FORMATS: dict[int, ValueFormat] = {
    ValueType.STRING: ValueFormat("string", (STRING,)),
    ValueType.LIST: ValueFormat("list", (_repeated(STRING),)),
    ValueType.LIST_ZIPLIST: ValueFormat("list", (STRING,)),
    ValueType.LIST_QUICKLIST: ValueFormat("list", (_repeated(STRING),)),
    ValueType.LIST_QUICKLIST_2: ValueFormat("list", (_repeated(NUMBER, STRING),), since=10),
    ValueType.SET: ValueFormat("set", (_repeated(STRING),)),
    ValueType.SET_INTSET: ValueFormat("set", (STRING,)),
    ValueType.SET_LISTPACK: ValueFormat("set", (STRING,), since=11),
    ValueType.SET_LISTPACK_EX: ValueFormat("set", (_TIME, STRING), since=17, expiring="members"),
    ValueType.SET_METADATA: ValueFormat("set", (_TIME, _repeated(NUMBER, STRING)), since=17, expiring="members"),
    ValueType.ZSET: ValueFormat("zset", (_repeated(STRING, SCORE_AS_STRING),)),
    ValueType.ZSET_2: ValueFormat("zset", (_repeated(STRING, _DOUBLE),)),
    ValueType.ZSET_ZIPLIST: ValueFormat("zset", (STRING,)),
    ValueType.ZSET_LISTPACK: ValueFormat("zset", (STRING,), since=10),
    ValueType.HASH: ValueFormat("hash", (_repeated(STRING, STRING),)),
    ValueType.HASH_ZIPMAP: ValueFormat("hash", (STRING,)),
    ValueType.HASH_ZIPLIST: ValueFormat("hash", (STRING,)),
    ValueType.HASH_LISTPACK: ValueFormat("hash", (STRING,), since=10),
    ValueType.HASH_2: ValueFormat("hash", (_repeated(STRING, STRING, _TIME),), since=80, expiring="fields"),
    ValueType.HASH_METADATA: ValueFormat("hash", (_TIME, _repeated(NUMBER, *_PAIR)), since=12, expiring="fields"),
    ValueType.HASH_LISTPACK_EX: ValueFormat("hash", (_TIME, STRING), since=12, expiring="fields"),
    **dict.fromkeys(TEMPLATE_HASHES, ValueFormat("hash", (), since=15)),  # the template determines the layout
    ValueType.PATH_HASH: ValueFormat("pathhash", (_repeated(STRING, _repeated(*_PAIR)),), since=81),
    ValueType.STREAM_LISTPACKS: ValueFormat("stream", _stream_layout(numbers=3, group_numbers=2, consumer_times=1)),
    ValueType.STREAM_LISTPACKS_2: ValueFormat("stream", _STREAM_2, since=10),
    ValueType.STREAM_LISTPACKS_3: ValueFormat("stream", _STREAM_3, since=11),
    ValueType.STREAM_LISTPACKS_4: ValueFormat("stream", (*_STREAM_3, *_PRODUCERS), since=13),
    ValueType.STREAM_LISTPACKS_5: ValueFormat("stream", _STREAM_5, since=14),
    ValueType.ARRAY: ValueFormat("array", (ARRAY_ELEMENTS,), since=14),
    ValueType.BITMAP: ValueFormat("bitmap", (NUMBER, STRING), since=17),
    ValueType.MODULE: ValueFormat("", (NUMBER, MODULE_DATA)),
}

EXPIRING_TYPES = frozenset(kind for kind, value_format in VALUE_FORMATS.items() if value_format.expiring)

_FIRST_UNSHARED_TYPE = 22
"""Starting at this type number, Valkey and Redis assign their numbers independently."""

FULLY_KNOWN_VERSIONS = frozenset({*range(13), 80, 81})
"""The RDB versions for which this module knows every value type."""


def value_formats(*, is_valkey: bool) -> dict[int, ValueFormat]:
    """Return the types with a known layout, for a file with the ``VALKEY`` or the ``REDIS`` signature."""
    return {
        kind: value_format
        for kind, value_format in VALUE_FORMATS.items()
        if kind < _FIRST_UNSHARED_TYPE or (value_format.since >= FIRST_VALKEY_RDB_VERSION) == is_valkey
    }


UNSUPPORTED_RECORDS = {
    ValueType.MODULE_PRE_GA: "a module value from a Redis 4.0 release candidate",
    Opcode.FUNCTION_PRE_GA: "a function from a Redis 7.0 release candidate",
    Opcode.SLOT_IMPORT_OR_KEY_METADATA: "module metadata for a key",
}
"""Descriptions of records whose length only the server that wrote them can determine."""


def describe_record(kind: int, *, is_valkey: bool) -> str:
    """Describe a record whose layout is unknown, for an error message."""
    server = "Valkey" if is_valkey else "Redis"
    return UNSUPPORTED_RECORDS.get(kind, f"{server} data of type {kind}")


VECTOR_SET = "vectorset"
"""The module type of a vector set, which is built into Redis 8."""
_NAME_CHARSET = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
_MODULE_VERSION_BITS = 10
_MODULE_NAME_LENGTH = 9
_CHAR_BITS = 6


def module_type_name(module_id: int) -> str:
    """Decode the type name from the id at the start of a module value (`moduleTypeNameByID`)."""
    name_bits = module_id >> _MODULE_VERSION_BITS
    shifts = reversed(range(0, _MODULE_NAME_LENGTH * _CHAR_BITS, _CHAR_BITS))
    return "".join(_NAME_CHARSET[(name_bits >> shift) % len(_NAME_CHARSET)] for shift in shifts)


_NO_ITEMS = b"\x00"
_EMPTY_ZIPLIST = b"\x0b" + b"\x0b\x00\x00\x00\x0a\x00\x00\x00\x00\x00\xff"
_EMPTY_LISTPACK = b"\x07" + b"\x07\x00\x00\x00\x00\x00\xff"
EMPTY_VALUES: dict[int, tuple[bytes, ...]] = {
    **dict.fromkeys((ValueType.LIST, ValueType.SET, ValueType.ZSET, ValueType.HASH, ValueType.ZSET_2), (_NO_ITEMS,)),
    **dict.fromkeys((ValueType.LIST_ZIPLIST, ValueType.ZSET_ZIPLIST, ValueType.HASH_ZIPLIST), (_EMPTY_ZIPLIST,)),
    **dict.fromkeys((ValueType.HASH_LISTPACK, ValueType.ZSET_LISTPACK, ValueType.SET_LISTPACK), (_EMPTY_LISTPACK,)),
    ValueType.LIST_QUICKLIST: (_NO_ITEMS, b"\x01" + _EMPTY_ZIPLIST),
    ValueType.LIST_QUICKLIST_2: (_NO_ITEMS, b"\x01\x02" + _EMPTY_LISTPACK),
}
"""Empty collections, which old servers wrote by mistake. Servers skip them at startup, but `RESTORE` rejects them."""
MAX_EMPTY_VALUE_BYTES = 1 + len(_EMPTY_ZIPLIST)

SKIPPED_RECORDS: dict[int, RecordLayout] = {
    Opcode.SLOT_INFO: (NUMBER, NUMBER, NUMBER),
    Opcode.MODULE_AUX: (NUMBER, MODULE_DATA),
    Opcode.IDLE: (NUMBER,),
    Opcode.FREQ: (1,),
    Opcode.RESIZEDB: (NUMBER, NUMBER),
}
"""The records that are not loaded."""

ARRAY_VALUES: dict[int, RecordLayout] = {0: (STRING,), 1: (8,), 2: (_DOUBLE,), 3: (STRING,)}
"""The layouts of array values by tag: long string, integer, float and short string.

`ARRAY_ELEMENTS` starts with a count, a flag and, if the flag is set, the next index. Each element consists of its
index, a tag and its value.
"""

MODULE_END = 0
MODULE_FIELDS: dict[int, RecordLayout] = {1: (NUMBER,), 2: (NUMBER,), 3: (_FLOAT,), 4: (_DOUBLE,), 5: (STRING,)}
"""`MODULE_DATA` is a sequence of these fields, each prefixed with its `RDB_MODULE_OPCODE_...`, up to `MODULE_END`."""
