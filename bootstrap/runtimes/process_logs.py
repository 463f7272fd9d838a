"""Reads and follows the log files of local processes."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import anyio

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.runtimes import daemons

FOLLOW_SECONDS = (0.2, 1.0)
"""The minimum and maximum interval for polling a log. The interval doubles while nothing is written."""


def read_log(node_dir: Path, tail: int | None) -> str:
    """Return a node's log, or only its last `tail` lines. This function blocks."""
    chunk = _read_log_chunk(node_dir / daemons.LOG_FILE, 0)
    if chunk is None:
        return ""
    return last_lines(chunk.text, tail)


async def follow_log(node_dir: Path, tail: int | None) -> AsyncIterator[str]:
    """Yield the last `tail` lines of a log, and then new ones, until the directory is removed."""
    path = node_dir / daemons.LOG_FILE
    # The existing log may be long, so read it only if lines from it were requested.
    start = None if tail == 0 else 0
    chunk = await in_thread(_read_log_chunk, path, start)
    min_interval, max_interval = FOLLOW_SECONDS
    interval = min_interval
    while chunk is not None:
        lines = last_lines(chunk.text, tail)
        if lines:
            yield lines
        tail = None
        interval = min_interval if chunk.text else min(2 * interval, max_interval)
        await anyio.sleep(interval)
        chunk = await in_thread(_read_log_chunk, path, chunk.next_offset)


class _LogChunk(NamedTuple):
    text: str
    next_offset: int


def _read_log_chunk(path: Path, offset: int | None) -> _LogChunk | None:
    """Read a file from an offset, and return the text and the next offset, or None if its directory is gone.

    An offset of None means the end of the file.
    """
    try:
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            if offset is None:
                offset = size
            elif offset > size:
                # The file was truncated or replaced.
                offset = 0
            file.seek(offset)
            content = file.read()
            return _LogChunk(content.decode(errors="replace"), file.tell())
    except FileNotFoundError:
        if path.parent.exists():
            return _LogChunk("", 0)
        return None


def last_lines(text: str, tail: int | None) -> str:
    if tail is None:
        return text
    if tail == 0:
        return ""
    return "".join(text.splitlines(keepends=True)[-tail:])
