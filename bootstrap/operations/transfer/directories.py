"""Selects the files to load from a directory."""

from __future__ import annotations

import gzip
import hashlib
import json
import zlib
from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from valkey_bootstrap.data.file_types import COMMAND_SUFFIXES
from valkey_bootstrap.data.mapped_file import AOF_HINT, source_error
from valkey_bootstrap.operations.transfer.save import MANIFEST_FILE, PARTIAL_SUFFIX
from valkey_bootstrap.text import listing

SUFFIXES = (".rdb", *COMMAND_SUFFIXES)
"""The suffixes of the files to load from a directory: case-insensitive, and optionally followed by `.gz`."""
_GZIP_SUFFIX = ".gz"
_MAX_FILES_SHOWN = 20

_NOT_DATA = (
    ".*", "readme", "readme.txt", "readme.rst", "license", "*.md",  # hidden files and notes
    "md5sums", "sha*sums", "*.md5", "*.sha256",  # checksums
    "nodes*.conf", "valkey*.conf", "redis*.conf", "valkey*.log", "redis*.log", "*.pid",  # next to a server's dump.rdb
    "*~", "thumbs.db", "desktop.ini", "*:zone.identifier", "lost+found",  # from editors and operating systems
)  # fmt: skip
"""The lowercase names of files that are passed over."""


class DirectoryListing(NamedTuple):
    """The files to load, sorted by name. `is_backup` is whether `save` wrote the directory."""

    files: Sequence[Path]
    is_backup: bool


def read_directory(directory: Path) -> DirectoryListing:
    """List a directory. Raises `UsageError` unless all its data can be loaded, and `OSError` if it cannot be read."""
    entries = sorted(entry for entry in directory.iterdir() if not entry.name.startswith("."))
    _refuse_unsupported(directory, entries)
    is_backup = directory / MANIFEST_FILE in entries
    if is_backup:
        _require_saved_files(directory, entries)
        entries.remove(directory / MANIFEST_FILE)
    files = [entry for entry in entries if _may_have_data(entry) and not _is_compressed_copy(entry)]
    others = [f"{file.name}/" if file.is_dir() else file.name for file in files if not _is_loadable(file)]
    if others:
        reason = f"has entries that would not be loaded: {listing(others, _MAX_FILES_SHOWN)}"
        hint = (
            f"only files ending in {', '.join(SUFFIXES)} are loaded from a directory: "
            "rename or move the others, or pass each file and subdirectory as a source"
        )
        raise source_error(str(directory), reason, hint)
    if not files:
        raise source_error(str(directory), f"has no data in files ending in {', '.join(SUFFIXES)}")
    return DirectoryListing(files, is_backup)


def _refuse_unsupported(directory: Path, entries: Sequence[Path]) -> None:
    suffixes = {entry.suffix for entry in entries}
    if PARTIAL_SUFFIX in suffixes:
        raise source_error(str(directory), "is from a `save` that did not finish", "run `save` again")
    if ".manifest" in suffixes or directory / "appendonlydir" in entries:
        reason = "contains an AOF, whose base snapshot lacks the latest writes"
        raise source_error(str(directory), reason, AOF_HINT)


def _is_loadable(file: Path) -> bool:
    return file.name.lower().removesuffix(_GZIP_SUFFIX).endswith(SUFFIXES) and not file.is_dir()


def _may_have_data(entry: Path) -> bool:
    name = entry.name.lower()
    if any(fnmatchcase(name, pattern) for pattern in _NOT_DATA):
        return False
    if entry.is_dir():
        return any(map(_may_have_data, entry.iterdir()))
    # An empty snapshot has lost its data, which opening it reports.
    return not entry.is_file() or entry.stat().st_size > 0 or name.endswith(".rdb")


def _is_compressed_copy(file: Path) -> bool:
    """Return whether this file is also there uncompressed. Raises `UsageError` if the two differ."""
    original = file.with_suffix("")
    if file.suffix.lower() != _GZIP_SUFFIX or not (_is_loadable(file) and original.is_file()):
        return False
    with suppress(gzip.BadGzipFile, EOFError, zlib.error), gzip.open(file) as unpacked, original.open("rb") as plain:
        if hashlib.file_digest(unpacked, "sha256").digest() == hashlib.file_digest(plain, "sha256").digest():
            return True
    raise source_error(str(file), f"differs from `{original.name}` next to it", "remove or rename one of them")


def _require_saved_files(directory: Path, entries: Sequence[Path]) -> None:
    """Raise `UsageError` if a file that `save` wrote is missing. It may have been compressed since."""
    names = {entry.name for entry in entries}
    try:
        manifest = json.loads((directory / MANIFEST_FILE).read_text("utf-8-sig"))
        missing = [name for name in manifest["files"] if not names.intersection([name, name + _GZIP_SUFFIX])]
    except (ValueError, LookupError, TypeError):
        raise source_error(str(directory), f"has a damaged {MANIFEST_FILE}") from None
    if missing:
        hint = "to load incomplete data, pass the remaining files to `valkey-bootstrap load --keep-going`"
        raise source_error(str(directory), f"is a backup that lacks {listing(missing)}", hint)
