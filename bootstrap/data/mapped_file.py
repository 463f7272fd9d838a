"""Maps a file into memory, so that readers can treat it as bytes whatever its size."""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from typing import IO

from valkey_bootstrap.errors import UsageError

PIECE = 1 << 22
"""How many bytes are handled at once."""

APPEND_ONLY_ADVICE = "start a server on the append-only files, and load its HOST:PORT"


class MappedFile:
    """The content of a file, which stays readable after the file was closed or deleted. `name` is for messages."""

    def __init__(self, name: str, file: IO[bytes]) -> None:
        self.name = name
        try:
            self.content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        except ValueError as error:
            raise self.unusable("is empty") from error
        self._release_at = PIECE

    def passed(self, position: int) -> None:
        """Note how far the file is read. Its pages count as memory of this process until they are dropped."""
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
