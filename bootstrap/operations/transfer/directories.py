"""Selects the files to load from a directory."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from valkey_bootstrap.data.file_types import COMMAND_SUFFIXES
from valkey_bootstrap.data.mapped_file import APPEND_ONLY_ADVICE, unusable
from valkey_bootstrap.operations.transfer.save import DESCRIPTION, UNFINISHED
from valkey_bootstrap.planning.text import listing

SUFFIXES = (".rdb", *COMMAND_SUFFIXES)
"""The suffixes of the files to load from a directory: case-insensitive, and optionally followed by `.gz`."""
_PACKED = ".gz"
_NAMED_FILES = 20


class DirectoryListing(NamedTuple):
    """The files to load, sorted by name, and the skipped ones. `is_backup` is whether `save` wrote the directory."""

    path: Path
    files: Sequence[Path]
    left_out: Sequence[Path]
    saved: bool

    @property
    def warning(self) -> str:
        if not self.left_out:
            return ""
        names = listing([file.name for file in self.left_out], _NAMED_FILES)
        return f"not loaded from `{self.path}`: {names}; to load such a file, name it as a source"


def read_folder(folder: Path) -> DirectoryListing:
    """List a directory. Raises `UsageError` if it cannot be loaded, and `OSError` if it cannot be read."""
    entries = sorted(entry for entry in folder.iterdir() if not entry.name.startswith("."))
    _refuse_other_kinds(folder, entries)
    saved = folder / DESCRIPTION in entries
    if saved:
        entries = sorted({*entries, *_described_files(folder)} - {folder / DESCRIPTION})
    files = [entry for entry in entries if _counts(entry) and not _is_packed_twin(entry, entries)]
    if not files:
        hint = "name a file with another ending as a source" if entries else ""
        raise unusable(str(folder), f"has no files that end in {', '.join(SUFFIXES)}", hint)
    return DirectoryListing(folder, files, [entry for entry in entries if entry not in files], saved)


def _refuse_other_kinds(folder: Path, entries: Sequence[Path]) -> None:
    suffixes = {entry.suffix for entry in entries}
    if UNFINISHED in suffixes:
        raise unusable(str(folder), "is from a `save` that did not finish", "save again")
    if ".manifest" in suffixes or folder / "appendonlydir" in entries:
        reason = "has append-only files, whose snapshots lack the latest writes"
        raise unusable(str(folder), reason, APPEND_ONLY_ADVICE)


def _counts(file: Path) -> bool:
    return file.name.lower().removesuffix(_PACKED).endswith(SUFFIXES) and not file.is_dir() and not _is_empty_text(file)


def _is_empty_text(file: Path) -> bool:
    return file.is_file() and file.suffix.lower() != ".rdb" and not file.stat().st_size


def _is_packed_twin(file: Path, entries: Sequence[Path]) -> bool:
    """Return whether the directory also has this file uncompressed. Its data must not be loaded twice."""
    return file.suffix.lower() == _PACKED and file.with_suffix("") in entries


def _described_files(folder: Path) -> list[Path]:
    """Return the files that `save` wrote to a directory, even missing ones, except those compressed since."""
    try:
        description = json.loads((folder / DESCRIPTION).read_text())
        return [folder / name for name in description["files"] if not (folder / f"{name}{_PACKED}").exists()]
    except (ValueError, LookupError, TypeError):
        raise unusable(str(folder), f"has a damaged {DESCRIPTION}") from None
