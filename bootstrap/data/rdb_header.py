"""Reads the header of an RDB file, which locates the snapshot in its shard's replication history."""

from __future__ import annotations

from dataclasses import dataclass

from valkey_bootstrap.data.rdb_format import COMPRESSED_MAGIC, HEADER_BYTES, MAGIC, Opcode
from valkey_bootstrap.data.rdb_reader import RdbReader

HEADER_READ_BYTES = 4096
"""The number of bytes that `parse_rdb_header` needs. Servers write about 200 bytes before the data."""


@dataclass(frozen=True, slots=True)
class RdbHeader:
    """The metadata that a server writes to an RDB file before the data.

    Args:
        repl_id: the replication id, or "" if the server had none. It changes whenever a primary starts or is replaced.
        offset: the shard's replication offset, in bytes. It keeps counting when the id changes.
        saved_at: Unix time, in seconds.
        has_data: whether keys or functions follow.
    """

    repl_id: str
    offset: int
    saved_at: int
    has_data: bool


UNKNOWN_HEADER = RdbHeader(repl_id="", offset=0, saved_at=0, has_data=True)
"""The placeholder header for an RDB file that is compressed as a whole."""


class _HeaderReader(RdbReader[bytes]):
    def __init__(self, content: bytes) -> None:
        self.content = content

    def read(self) -> RdbHeader:
        aux_fields: dict[bytes, bytes] = {}
        pos = HEADER_BYTES
        while self.content[pos] == Opcode.AUX:
            name, pos = self._read_string(pos + 1)
            aux_fields[name], pos = self._read_string(pos)
        return RdbHeader(
            repl_id=aux_fields.get(b"repl-id", b"").decode(),
            offset=int(aux_fields.get(b"repl-offset", 0)),
            saved_at=int(aux_fields.get(b"ctime", 0)),
            has_data=self.content[pos] != Opcode.EOF,
        )


def parse_rdb_header(prefix: bytes) -> RdbHeader | None:
    """Parse the header of an RDB file. Return None if the file is missing or corrupt, which its server will report."""
    if prefix.startswith(COMPRESSED_MAGIC):
        return UNKNOWN_HEADER
    if not MAGIC.match(prefix):
        return None
    try:
        return _HeaderReader(prefix).read()
    except (LookupError, ValueError):
        return None
