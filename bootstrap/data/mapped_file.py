"""Maps a file into memory, so that readers can treat it as bytes whatever its size."""

from __future__ import annotations

import mmap
from collections.abc import Iterator
from typing import IO

from valkey_bootstrap import platforms
from valkey_bootstrap.errors import UsageError

CHUNK_SIZE = 1 << 22
"""The number of bytes processed at a time."""

AOF_HINT = "start a server from the AOF, then load its HOST:PORT"


class MappedFile:
    """A memory-mapped file, which stays readable after the file is closed or deleted. `name` is used in messages."""

    def __init__(self, name: str, file: IO[bytes]) -> None:
        self.name = name
        try:
            self.content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        except ValueError as error:
            raise self.source_error("is empty") from error
        self._release_at = CHUNK_SIZE

    def close(self) -> None:
        self.content.close()

    def release_pages(self, position: int) -> None:
        """Drop the mapped pages as reading advances to `position`. Until then they count as this process's memory."""
        if not self._release_at - CHUNK_SIZE <= position < self._release_at:
            platforms.drop_mapped_pages(self.content)
            self._release_at = position + CHUNK_SIZE

    def iter_chunks(self, start: int, end: int) -> Iterator[bytes]:
        for position in range(start, end, CHUNK_SIZE):
            self.release_pages(position)
            yield self.content[position : min(position + CHUNK_SIZE, end)]

    def source_error(self, reason: str, hint: str = "") -> UsageError:
        return source_error(self.name, reason, hint)


def source_error(source: str, reason: str, hint: str = "") -> UsageError:
    return UsageError(f"`{source}` {reason}", code="bad-source", hint=hint)
