"""Packs and unpacks the tar archives used to copy files into and out of containers."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Any

from valkey_bootstrap.planning.server_config import NODES_FILE, SENTINEL_FILE

SERVER_UID = 999
"""The UID that servers run as. It matches the server's user in the official images."""

_READ_BYTES = 1 << 16


def pack_files(directory: str, files: Mapping[str, bytes]) -> bytes:
    """Return an archive of a directory and its files, accessible only to the server's user.

    Args:
        directory: the path of the directory. The archive also contains its parents.
    """
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        *parents, _ = PurePosixPath(directory).parts
        for depth in range(len(parents)):
            entry = tarfile.TarInfo("/".join(parents[: depth + 1]))
            entry.type = tarfile.DIRTYPE
            entry.mode = 0o755
            archive.addfile(entry)
        directory_entry = tarfile.TarInfo(directory)
        directory_entry.type = tarfile.DIRTYPE
        directory_entry.mode = 0o700
        directory_entry.uid = directory_entry.gid = SERVER_UID
        archive.addfile(directory_entry)
        for name, content in files.items():
            entry = tarfile.TarInfo(f"{directory}/{name}")
            entry.size = len(content)
            # The server must be able to write its node state file, and the data files, which are in a subdirectory.
            entry.mode = 0o600 if name in (NODES_FILE, SENTINEL_FILE) or "/" in name else 0o400
            entry.uid = entry.gid = SERVER_UID
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def unpack_file(chunks: Iterable[bytes]) -> bytes:
    """Return the content of the first file in an archive.

    Raises:
        ValueError: the archive contains no file.
    """
    with tarfile.open(fileobj=io.BytesIO(b"".join(chunks))) as archive:
        for entry in archive:
            file = archive.extractfile(entry)
            if file is not None:
                return file.read()
    raise ValueError("the archive contains no file")


def unpack_file_part(stream: Any, part: slice) -> bytes:
    """Return a part of the first file in an archive, without reading the rest of the stream."""
    with tarfile.open(fileobj=stream, mode="r|", bufsize=_READ_BYTES) as archive:
        entry = archive.next()
        if entry is None:
            return b""
        start, stop, _ = part.indices(entry.size)
        archive.fileobj.seek(entry.offset_data + start)
        content = io.BytesIO()
        for position in range(start, stop, _READ_BYTES):  # a single read would hold the part three times
            content.write(archive.fileobj.read(min(_READ_BYTES, stop - position)))
        return content.getvalue()
