"""Maps a file into memory, so that readers can treat it as bytes whatever its size."""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from typing import IO

from valkey_bootstrap.errors import UsageError

PIECE = 1 << 22
"""The number of bytes processed at a time."""

APPEND_ONLY_ADVICE = "start a server on the append-only files, and load its HOST:PORT"


class MappedFile:
    """A memory-mapped file, which stays readable after the file is closed or deleted. `name` is used in messages."""

    def __init__(self, name: str, file: IO[bytes]) -> None:
        self.name = name
        try:
            self.content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        except ValueError as error:
            raise self.unusable("is empty") from error
        self._release_at = PIECE

    def passed(self, position: int) -> None:
        """Drop the mapped pages as reading advances to `position`. Until then they count as this process's memory."""
        if not self._release_at - PIECE <= position < self._release_at:
            self.content.madvise(mmap.MADV_DONTNEED)
            self._release_at = position + PIECE

    def pieces(self, start: int, end: int) -> Iterator[bytes]:
        for position in range(start, end, PIECE):
            self.passed(position)
            yield self.content[position : min(position + PIECE, end)]

    def unusable(self, reason: str, hint: str = "") -> UsageError:
        return unusable(self.name, reason, hint)


def unusable(source: str, reason: str, hint: str = "") -> UsageError:
    return UsageError(f"`{source}` {reason}", code="bad-source", hint=hint)
