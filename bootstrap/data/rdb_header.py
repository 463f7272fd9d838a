"""Reads from the beginning of a snapshot which moment of its shard's history it shows."""

from __future__ import annotations

from dataclasses import dataclass

from valkey_bootstrap.data.rdb_format import COMPRESSED_MAGIC, HEADER_BYTES, MAGIC, Opcode
from valkey_bootstrap.data.rdb_reader import RdbReader

HEAD_BYTES = 4096
"""How much of a snapshot `read_head` needs. Servers write about 200 bytes before the data."""


@dataclass(frozen=True, slots=True)
class RdbHeader:
    """What a server has noted in a snapshot before the data.

    Args:
        history: the replication id, "" if the server had none. It changes with each start or change of a primary.
        offset: how many bytes of writes the shard had replicated. The count goes on when the id changes.
        saved_at: seconds since 1970.
        has_data: whether keys or functions follow.
    """

    repl_id: str
    offset: int
    saved_at: int
    has_data: bool


UNKNOWN_MOMENT = RdbHeader(repl_id="", offset=0, saved_at=0, has_data=True)
"""The head of a snapshot that is compressed as a whole."""


class _HeaderReader(RdbReader[bytes]):
    def __init__(self, content: bytes) -> None:
        self.content = content

    def read(self) -> RdbHeader:
        facts: dict[bytes, bytes] = {}
        at = HEADER_BYTES
        while self.content[at] == Opcode.AUX:
            name, at = self._read_text(at + 1)
            facts[name], at = self._read_text(at)
        return RdbHeader(
            repl_id=facts.get(b"repl-id", b"").decode(),
            offset=int(facts.get(b"repl-offset", 0)),
            saved_at=int(facts.get(b"ctime", 0)),
            has_data=self.content[at] != Opcode.END,
        )


def read_head(beginning: bytes) -> RdbHeader | None:
    """Return the head of a snapshot. Return None if the file is missing or damaged: its server reports that."""
    if beginning.startswith(COMPRESSED_MAGIC):
        return UNKNOWN_MOMENT
    if not MAGIC.match(beginning):
        return None
    try:
        return _HeaderReader(beginning).read()
    except (LookupError, ValueError):
        return None
