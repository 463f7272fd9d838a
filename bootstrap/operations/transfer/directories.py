"""Selects the files to load from a directory."""

from __future__ import annotations

import json
from collections.abc import Sequence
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


class DirectoryListing(NamedTuple):
    """The files to load, sorted by name, and the skipped ones. `is_backup` is whether `save` wrote the directory."""

    path: Path
    files: Sequence[Path]
    skipped: Sequence[Path]
    is_backup: bool

    @property
    def warning(self) -> str:
        if not self.skipped:
            return ""
        names = listing([file.name for file in self.skipped], _MAX_FILES_SHOWN)
        return f"not loaded from `{self.path}`: {names}; to load such a file, pass it as a source"


def read_directory(directory: Path) -> DirectoryListing:
    """List a directory. Raises `UsageError` if it cannot be loaded, and `OSError` if it cannot be read."""
    entries = sorted(entry for entry in directory.iterdir() if not entry.name.startswith("."))
    _refuse_unsupported(directory, entries)
    is_backup = directory / MANIFEST_FILE in entries
    if is_backup:
        entries = sorted({*entries, *_manifest_files(directory)} - {directory / MANIFEST_FILE})
    files = [entry for entry in entries if _is_loadable(entry) and not _is_compressed_duplicate(entry, entries)]
    if not files:
        hint = "to load a file with another extension, pass it as a source" if entries else ""
        raise source_error(str(directory), f"has no files ending in {', '.join(SUFFIXES)}", hint)
    return DirectoryListing(directory, files, [entry for entry in entries if entry not in files], is_backup)


def _refuse_unsupported(directory: Path, entries: Sequence[Path]) -> None:
    suffixes = {entry.suffix for entry in entries}
    if PARTIAL_SUFFIX in suffixes:
        raise source_error(str(directory), "is from a `save` that did not finish", "run `save` again")
    if ".manifest" in suffixes or directory / "appendonlydir" in entries:
        reason = "contains an AOF, whose base snapshot lacks the latest writes"
        raise source_error(str(directory), reason, AOF_HINT)


def _is_loadable(file: Path) -> bool:
    return (
        file.name.lower().removesuffix(_GZIP_SUFFIX).endswith(SUFFIXES)
        and not file.is_dir()
        and not _is_empty_text(file)
    )


def _is_empty_text(file: Path) -> bool:
    return file.is_file() and file.suffix.lower() != ".rdb" and not file.stat().st_size


def _is_compressed_duplicate(file: Path, entries: Sequence[Path]) -> bool:
    """Return whether the directory also has this file uncompressed. Its data must not be loaded twice."""
    return file.suffix.lower() == _GZIP_SUFFIX and file.with_suffix("") in entries


def _manifest_files(directory: Path) -> list[Path]:
    """Return the files that `save` wrote to a directory, even missing ones, except those compressed since."""
    try:
        manifest = json.loads((directory / MANIFEST_FILE).read_text("utf-8-sig"))
        return [directory / name for name in manifest["files"] if not (directory / f"{name}{_GZIP_SUFFIX}").exists()]
    except (ValueError, LookupError, TypeError):
        raise source_error(str(directory), f"has a damaged {MANIFEST_FILE}") from None
