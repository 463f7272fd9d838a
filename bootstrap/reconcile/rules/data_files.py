"""Decides what a server's data files hold, and which of two AOFs has the later writes.

An AOF has no replication offset. But a primary and its replicas append the same commands in the same order, so the
writes of one AOF can be looked up in another.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from io import BytesIO
from typing import NamedTuple

from valkey_bootstrap.data.rdb_format import parse_rdb_version
from valkey_bootstrap.data.rdb_header import RdbHeader, parse_rdb_header

TAIL_BYTES = 16 << 20
"""How much of an AOF's end is compared with another."""

_FIRST_WRITES_BYTES = 1024

_FIRST_SELECT = re.compile(rb"\A\*2\r\n\$6\r\nSELECT\r\n\$\d+\r\n\d+\r\n")
"""A server begins each incremental file with this command, which other servers do not have at that position."""

_MULTI, _EXEC = b"*1\r\n$5\r\nMULTI\r\n", b"*1\r\n$4\r\nEXEC\r\n"
_ANNOTATION = re.compile(rb"#(?:TS|HDR):.*\n?")
"""A line that a server adds of its own, as for ``aof-timestamp-enabled``."""
_UNFINISHED_END = re.compile(rb"(?:#[A-Z]*|\*(?:1\r?\n?(?:\$[45]?\r?\n?(?:[A-Z]{1,5}\r?)?)?)?)\Z")
"""The beginning of an annotation, a `MULTI` or an `EXEC`, at which a power cut has ended the file."""

_PIECE_BYTES = 1 << 16
_CUT_BYTES = 256
"""More than an annotation and a `MULTI`, of which a tail may begin with a remainder."""


@dataclass(frozen=True, slots=True)
class DataFiles:
    """Describes the files that a server loads when it starts: its AOF, or else its RDB snapshot.

    Args:
        paths: the files, relative to the node's directory. Empty if the AOF manifest or the snapshot is missing.
        corruption: the detectable AOF corruption, "" for none. Other corruption only shows when a server loads it.
        has_data: whether the files hold any key, function or command.
        rdb_version: the format of the snapshot, or of the AOF's base file. 0 if there is none.
        header: the replication id and offset of the snapshot. An AOF has neither.
        written_at: when their remaining content was last written, as a Unix timestamp.
        rewritten_at: when the AOF's base file was written. A server syncs that file to disk.
        tail: the last writes that were appended to the AOF since then.
        is_tail_cut: whether there were more of them.
        has_earlier_data: whether the AOF has data before its tail, which cannot be compared.
        was_emptied: whether the AOF's last file is empty, and may have had writes that a power cut has erased.
    """

    paths: tuple[str, ...] = ()
    corruption: str = ""
    has_data: bool = False
    rdb_version: int = 0
    header: RdbHeader | None = None
    written_at: float = 0.0
    rewritten_at: float = 0.0
    tail: bytes = field(default=b"", repr=False)
    is_tail_cut: bool = False
    has_earlier_data: bool = False
    was_emptied: bool = False

    @property
    def missing(self) -> bool:
        return not self.paths

    @property
    def usable(self) -> bool:
        return not (self.missing or self.corruption)

    @property
    def intact(self) -> bool:
        return self.usable and not self.was_emptied

    def continues(self, other: DataFiles) -> bool:
        """Return whether this AOF has the last writes of the other, followed by writes that the other lacks."""
        return (_count_extra_bytes(self, other) or 0) > 0 and self.written_at > other.rewritten_at

    def contains(self, other: DataFiles) -> bool:
        """Return whether this AOF has all writes of the other. A few writes that look the same prove nothing."""
        has_everything = not other.has_earlier_data and other.tail in self.tail
        return has_everything or (len(other.tail) >= _FIRST_WRITES_BYTES and self.continues(other))

    def covers(self, other: DataFiles) -> bool:
        """Return whether this AOF has all writes of the other: by their content, or by the time of its rewrite."""
        return other.written_at < self.rewritten_at or _count_extra_bytes(self, other) == 0 or self.contains(other)

    def is_ahead_of(self, other: DataFiles) -> bool:
        """Return whether this AOF has later writes than the other: by their content, or else by their times."""
        return self.continues(other) or (self.written_at > other.written_at and not other.continues(self))


def _count_extra_bytes(files: DataFiles, other: DataFiles) -> int | None:
    """Return how far one AOF continues beyond the other's end. None unless their tails overlap in exactly one way."""
    starts = {*_find_starts(files, within=other), *(-start for start in _find_starts(other, within=files))}
    return starts.pop() + len(files.tail) - len(other.tail) if len(starts) == 1 else None


def _find_starts(files: DataFiles, within: DataFiles) -> list[int]:
    """Return where the tail of `files` begins in that of `within`, if that is certain and they agree from there on."""
    first_writes = files.tail[:_FIRST_WRITES_BYTES]
    start = within.tail.find(first_writes)
    has_same_beginning = start == 0 and not (files.has_earlier_data or within.has_earlier_data)
    is_repeated = within.tail.find(first_writes, start + 1) >= 0 and not has_same_beginning
    # A whole tail begins at its rewrite.
    began_earlier = not files.is_tail_cut and files.rewritten_at < within.rewritten_at
    if not first_writes or start < 0 or is_repeated or (start > 0 and began_earlier):
        return []
    return [start] if files.tail.startswith(memoryview(within.tail)[start : start + len(files.tail)]) else []


class AofManifest(NamedTuple):
    """The paths in an AOF manifest."""

    path: str
    base: str  # "" if there is none
    incremental: list[str]
    is_rewritten: bool  # false if the base file is the one from the server's first start

    @property
    def listed(self) -> list[str]:
        return [self.base, *self.incremental] if self.base else self.incremental


class AofFacts(NamedTuple):
    """What was read from the files of an AOF."""

    manifest: AofManifest
    base_prefix: bytes
    tails: list[bytes]  # up to `TAIL_BYTES` of each incremental file
    changed_at: Mapping[str, float]  # by path, also for the manifest; 0 for a missing file


def _only_writes(tail: bytes) -> bytes:
    """Remove what differs between a primary and its replica.

    A primary also wraps a single write in a transaction if it replicates something else with it, such as `PUBLISH`.
    """
    is_cut = len(tail) == TAIL_BYTES
    tail = tail.rstrip(b"\0")
    unfinished = _UNFINISHED_END.search(tail, len(tail) - len(_MULTI))
    length = unfinished.start() if unfinished else len(tail)
    if not any(addition in tail for addition in (_MULTI, _EXEC, b"#")):  # this takes half the time, and no memory
        return _FIRST_SELECT.sub(b"", tail[:length])
    writes = BytesIO()
    start = 0
    while start < length:
        # Small pieces need little memory. What is removed has no asterisk after its first byte.
        asterisk = tail.find(b"*", start + _PIECE_BYTES, length)
        end = asterisk if asterisk >= 0 else length
        piece = _ANNOTATION.sub(b"", tail[start:end]).replace(_MULTI, b"").replace(_EXEC, b"")
        if start == 0:
            piece = piece[_CUT_BYTES:] if is_cut else _FIRST_SELECT.sub(b"", piece)
        writes.write(piece)
        start = end
    # No server loads an unfinished transaction, so it has to be shorter than a finished one.
    last_multi = tail.rfind(_MULTI)
    if last_multi >= 0 and tail.find(_EXEC, last_multi) < 0:
        writes.truncate(max(0, writes.tell() - 1))
    return writes.getvalue()


def describe_aof(facts: AofFacts) -> DataFiles:
    """Return what an AOF holds. The first case that applies decides."""
    manifest = facts.manifest
    files = DataFiles((*manifest.listed, manifest.path))

    # Case 1: files are missing. A server would treat an empty base file as an empty dataset, and start.
    if not manifest.listed:
        return replace(files, corruption=f"{manifest.path} lists no files")
    if manifest.base.endswith(".rdb") and not facts.base_prefix:
        return replace(files, corruption=f"{manifest.base} is empty or missing")
    *earlier, last = manifest.listed
    files = replace(files, rdb_version=parse_rdb_version(facts.base_prefix), written_at=facts.changed_at[last])
    if manifest.incremental and not files.written_at:
        return replace(files, corruption=f"{last} is missing")

    # Case 2: the last file has content. A power cut may have left zeros in place of its end.
    has_content = [bool(tail.rstrip(b"\0")) for tail in facts.tails]
    is_tail_cut = any(len(tail) == TAIL_BYTES for tail in facts.tails)
    header = parse_rdb_header(facts.base_prefix)
    has_base_data = header.has_data if header else bool(facts.base_prefix)
    files = replace(
        files,
        has_data=has_base_data or any(has_content),
        rewritten_at=facts.changed_at.get(manifest.base, 0.0),
        tail=b"".join(map(_only_writes, facts.tails)),
        is_tail_cut=is_tail_cut,
        has_earlier_data=has_base_data or is_tail_cut,
    )
    if not has_content or has_content[-1]:
        return files

    # Case 3: it has always been empty. A server creates it before it writes the manifest, so a later change means that
    # writes were erased. A power cut can also lose that time: only a rewrite shows that no data at all is intended.
    was_appended_to = files.written_at > facts.changed_at[manifest.path]
    if not was_appended_to and (files.has_data or manifest.is_rewritten):
        return files

    # Case 4: it may have had writes.
    return replace(files, written_at=facts.changed_at[earlier[-1] if earlier else manifest.path], was_emptied=True)
