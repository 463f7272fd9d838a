"""Decodes the numbers and strings that make up an RDB file."""

from __future__ import annotations

import mmap
from typing import Generic, TypeVar

Content = TypeVar("Content", bound=mmap.mmap | bytes)

# The first byte of a number or string determines its encoding (`rdbLoadLen`). A byte below `FOURTEEN_BITS` is the
# number itself, or the length of the string.
FOURTEEN_BITS = 0x40
_32_BITS = 0x80
_64_BITS = 0x81
_INTEGER_8 = 0xC0
_INTEGER_16 = 0xC1
_INTEGER_32 = 0xC2
COMPRESSED = 0xC3
_NUMBER_BYTES = {_32_BITS: 4, _64_BITS: 8}
INTEGER_BYTES = {_INTEGER_8: 1, _INTEGER_16: 2, _INTEGER_32: 4}


class RdbReader(Generic[Content]):
    """Decodes values at positions in `content`. Its methods raise `LookupError` on corrupt or truncated data."""

    content: Content

    def _read_number(self, pos: int) -> tuple[int, int]:
        """Return a number (`rdbLoadLen`), and the position after it."""
        first = self.content[pos]
        if first < FOURTEEN_BITS:
            return first, pos + 1
        if first < _32_BITS:
            high_bits = first - FOURTEEN_BITS
            return high_bits << 8 | self.content[pos + 1], pos + 2
        end = pos + 1 + _NUMBER_BYTES[first]
        return int.from_bytes(self.content[pos + 1 : end]), end

    def _string_bounds(self, pos: int) -> tuple[int, int]:
        """Return the start and end of a string's stored bytes, which may be integer-encoded or compressed."""
        first = self.content[pos]
        if first in INTEGER_BYTES:
            size = INTEGER_BYTES[first]
            start = pos + 1
        elif first == COMPRESSED:
            size, after_size = self._read_number(pos + 1)
            _uncompressed_size, start = self._read_number(after_size)
        else:
            size, start = self._read_number(pos)
        return start, start + size

    def _read_string(self, pos: int) -> tuple[bytes, int]:
        """Return a string, and the position after it."""
        first = self.content[pos]
        if first < FOURTEEN_BITS:
            end = pos + 1 + first
            return self.content[pos + 1 : end], end
        start, end = self._string_bounds(pos)
        stored = self.content[start:end]
        if first in INTEGER_BYTES:
            return b"%d" % int.from_bytes(stored, "little", signed=True), end
        if first == COMPRESSED:
            return _decompress_lzf(stored), end
        return stored, end


_LISTPACK_HEADER_BYTES = 6
_LISTPACK_13_BITS = 0xC0
_LISTPACK_INTEGER_BYTES = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}


def first_listpack_number(listpack: bytes) -> int:
    """Decode the first entry of a listpack, which must be a non-negative integer (`lpGet`)."""
    first = listpack[_LISTPACK_HEADER_BYTES]
    rest = listpack[_LISTPACK_HEADER_BYTES + 1 :]
    if first in _LISTPACK_INTEGER_BYTES:
        return int.from_bytes(rest[: _LISTPACK_INTEGER_BYTES[first]], "little")
    return first if first < _LISTPACK_13_BITS else (first - _LISTPACK_13_BITS) << 8 | rest[0]


_LZF_LONG_REFERENCE = 7
"""The length value in a control byte which means that the next byte must be added to it."""
_LZF_LENGTH_BIAS = 2


def _decompress_lzf(compressed: bytes) -> bytes:
    """Decompress an LZF string, which consists of literal runs and back-references.

    Each starts with a control byte. Its upper three bits are the length of a back-reference, or 0 for a literal run.
    The lower five are the length of the run, or the upper bits of the back-reference's distance.
    """
    output = bytearray()
    pos = 0
    while pos < len(compressed):
        length = compressed[pos] >> 5
        lower_bits = compressed[pos] & 0b11111
        pos += 1
        if length == 0:
            run_end = pos + lower_bits + 1
            output += compressed[pos:run_end]
            pos = run_end
            continue
        if length == _LZF_LONG_REFERENCE:
            length += compressed[pos]
            pos += 1
        distance = (lower_bits << 8) + compressed[pos] + 1
        pos += 1
        for _ in range(length + _LZF_LENGTH_BIAS):
            output.append(output[-distance])
    return bytes(output)
