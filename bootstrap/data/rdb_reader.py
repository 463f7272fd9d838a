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

    def _read_number(self, at: int) -> tuple[int, int]:
        """Return a number (`rdbLoadLen`), and the position after it."""
        first = self.content[at]
        if first < FOURTEEN_BITS:
            return first, at + 1
        if first < _32_BITS:
            high_bits = first - FOURTEEN_BITS
            return high_bits << 8 | self.content[at + 1], at + 2
        end = at + 1 + _NUMBER_BYTES[first]
        return int.from_bytes(self.content[at + 1 : end]), end

    def _text_bounds(self, at: int) -> tuple[int, int]:
        """Return the start and end of a string's stored bytes, which may be integer-encoded or compressed."""
        first = self.content[at]
        if first in INTEGER_BYTES:
            size = INTEGER_BYTES[first]
            start = at + 1
        elif first == COMPRESSED:
            size, after_size = self._read_number(at + 1)
            _uncompressed_size, start = self._read_number(after_size)
        else:
            size, start = self._read_number(at)
        return start, start + size

    def _read_text(self, at: int) -> tuple[bytes, int]:
        """Return a string, and the position after it."""
        first = self.content[at]
        if first < FOURTEEN_BITS:
            end = at + 1 + first
            return self.content[at + 1 : end], end
        start, end = self._text_bounds(at)
        stored = self.content[start:end]
        if first in INTEGER_BYTES:
            return b"%d" % int.from_bytes(stored, "little", signed=True), end
        if first == COMPRESSED:
            return _decompress_lzf(stored), end
        return stored, end


_LZF_LONG_REFERENCE = 7
"""The length value in a control byte which means that the next byte must be added to it."""
_LZF_LENGTH_BIAS = 2


def _decompress_lzf(stored: bytes) -> bytes:
    """Decompress an LZF string, which consists of literal runs and back-references.

    Each starts with a control byte. Its upper three bits are the length of a back-reference, or 0 for a literal run.
    The lower five are the length of the run, or the upper bits of the back-reference's distance.
    """
    text = bytearray()
    at = 0
    while at < len(stored):
        length = stored[at] >> 5
        lower_bits = stored[at] & 0b11111
        at += 1
        if length == 0:
            run_end = at + lower_bits + 1
            text += stored[at:run_end]
            at = run_end
            continue
        if length == _LZF_LONG_REFERENCE:
            length += stored[at]
            at += 1
        distance = (lower_bits << 8) + stored[at] + 1
        at += 1
        for _ in range(length + _LZF_LENGTH_BIAS):
            text.append(text[-distance])
    return bytes(text)
