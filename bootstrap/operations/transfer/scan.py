"""Builds a snapshot key by key, with `SCAN` and `DUMP`, from a server that refuses to send one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import IO

from valkey_bootstrap import clock
from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.data import rdb_writer as writer
from valkey_bootstrap.data.file_types import write_chunk
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import PhaseReporter
from valkey_bootstrap.operations.transfer.verify_keys import quote_name
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import RawCommand, Reply, ServerError
from valkey_bootstrap.reconcile.rules.views import parse_info
from valkey_bootstrap.text import plural

SCAN_BATCH_SIZE = 250
"""How many values are requested per round trip. All of them are held in memory at the same time."""
_NO_EXPIRY = -1
_KEY_MISSING = -2


@dataclass(slots=True)
class KeyScanner:
    """Copies a server's keys and function libraries into a temporary file. `database` can limit it to one database."""

    node: str
    clients: Clients
    file: IO[bytes]
    phase: PhaseReporter
    timeout: float
    database: int | None
    _format: int = writer.DEFAULT_RDB_VERSION
    _copied: int = 0

    async def run(self) -> None:
        # The file may hold a partial snapshot if it was another primary that refused.
        await in_thread(self._reset_file)
        await self._copy_functions()
        (keyspace,) = await self._query(("INFO", "keyspace"))
        for database in (int(name.removeprefix("db")) for name in parse_info(keyspace.decode())):
            if self.database in (None, database):
                await self._copy_database(database)
            else:
                self.phase.reporter.warn(
                    f"not loaded from {self.node}: database {database}, because the URL selects a different one"
                )
        await in_thread(self._finish)

    def _reset_file(self) -> None:
        self.file.seek(0)
        self.file.truncate()
        write_chunk(self.node, self.file, writer.encode_header(self._format))

    def _finish(self) -> None:
        write_chunk(self.node, self.file, writer.TRAILER)
        # Rewrite the header: the RDB version is only known from the dumped values.
        self.file.seek(0)
        write_chunk(self.node, self.file, writer.encode_header(self._format))

    async def _copy_database(self, database: int) -> None:
        if database:
            await self._query(("SELECT", str(database)))
        await self._write([writer.database_record(database)])
        seen: set[bytes] = set()
        cursor = b"0"
        while True:
            ((cursor, names),) = await self._query(("SCAN", cursor, "COUNT", str(SCAN_BATCH_SIZE)))
            # SCAN can return a key twice if the server resizes its hash table during the scan.
            new = [name for name in dict.fromkeys(names) if name not in seen]
            seen.update(new)
            await self._copy_keys(new)
            if cursor == b"0":
                return

    async def _copy_keys(self, names: Sequence[bytes]) -> None:
        now = round(clock.time() * 1000)
        replies = await self._query(*((command, name) for name in names for command in ("DUMP", "PTTL")))
        records = []
        for name, dump, ttl_ms in zip(names, replies[::2], replies[1::2], strict=True):
            if dump is None or ttl_ms == _KEY_MISSING:
                continue
            self._format = writer.parse_dump_version(dump)
            records.append(writer.key_record(name, dump, 0 if ttl_ms == _NO_EXPIRY else now + ttl_ms))
        await self._write(records)
        self._copied += len(records)
        self.phase.progress(0, f"{plural(self._copied, 'key')} from {self.node}")

    async def _copy_functions(self) -> None:
        (libraries,) = await self.clients.run_raw(self.node, ("FUNCTION", "LIST", "WITHCODE"), within=self.timeout)
        if not isinstance(libraries, ServerError):
            codes = [library[library.index(b"library_code") + 1] for library in libraries]
            await self._write([writer.function_record(code) for code in codes])
            return
        (memory,) = await self._query(("INFO", "memory"))
        if parse_info(memory.decode()).get("number_of_libraries", "0") != "0":
            message = f"{self.node} has function libraries, but rejected FUNCTION LIST: {libraries}"
            raise NodeFailed(message, code="refused", hint="grant the user +function|list, or load an RDB file")

    async def _write(self, records: Sequence[bytes]) -> None:
        await in_thread(write_chunk, self.node, self.file, b"".join(records))

    async def _query(self, *commands: RawCommand) -> Sequence[Reply]:
        replies = await self.clients.run_raw(self.node, *commands, within=self.timeout)
        for (command, *arguments), reply in zip(commands, replies, strict=True):
            if isinstance(reply, ServerError):
                key_suffix = f" for {quote_name(arguments[0])}" if isinstance(arguments[0], bytes) else ""
                hint = f"grant the user +{str(command).lower()} and all keys (~*), or load an RDB file"
                raise NodeFailed(f"{self.node} rejected {command!s}{key_suffix}: {reply}", code="refused", hint=hint)
        return replies
