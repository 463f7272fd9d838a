"""Packs and unpacks the tar archives by which files are copied into and out of containers."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import Any

from valkey_bootstrap.planning.configuration import NODES_FILE, SENTINEL_FILE

SERVER_UID = 999
"""The user id that servers run as. Official images create their user for the server with this id."""


def pack(folder: str, files: Mapping[str, bytes]) -> bytes:
    """Return an archive of a folder that only the server can open, with files that only the server can read.

    Args:
        folder: the path of the folder. The archive contains the folders above it too.
    """
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        *above, _ = PurePosixPath(folder).parts
        for depth in range(len(above)):
            entry = tarfile.TarInfo("/".join(above[: depth + 1]))
            entry.type = tarfile.DIRTYPE
            entry.mode = 0o755
            archive.addfile(entry)
        top = tarfile.TarInfo(folder)
        top.type = tarfile.DIRTYPE
        top.mode = 0o700
        top.uid = top.gid = SERVER_UID
        archive.addfile(top)
        for name, content in files.items():
            entry = tarfile.TarInfo(f"{folder}/{name}")
            entry.size = len(content)
            # The server writes to the file with what it knows of other nodes, and to data files, which have a folder.
            entry.mode = 0o600 if name in (NODES_FILE, SENTINEL_FILE) or "/" in name else 0o400
            entry.uid = entry.gid = SERVER_UID
            archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def unpack_one(chunks: Iterable[bytes]) -> bytes:
    """Return the content of the first file in an archive.

    Raises:
        ValueError: the archive contains no file.
    """
    with tarfile.open(fileobj=io.BytesIO(b"".join(chunks))) as archive:
        for entry in archive:
            file = archive.extractfile(entry)
            if file is not None:
                return file.read()
    raise ValueError("the archive holds no file")


def unpack_beginning(stream: Any, size: int) -> bytes:
    """Return the first bytes of the first file in an archive, without reading the rest of the stream."""
    with tarfile.open(fileobj=stream, mode="r|") as archive:
        entry = archive.next()
        file = archive.extractfile(entry) if entry else None
        return file.read(size) if file else b""
