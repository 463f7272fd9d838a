"""Inspects the AOF or the RDB snapshot of nodes, without starting a server."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import PurePosixPath
from typing import NamedTuple, TypeVar

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.data.rdb_format import parse_rdb_version
from valkey_bootstrap.data.rdb_header import HEADER_READ_BYTES, parse_rdb_header
from valkey_bootstrap.planning.quoting import split_args
from valkey_bootstrap.planning.server_config import aof_enabled, aof_manifest_path, rdb_filename
from valkey_bootstrap.reconcile.rules.choose_primary import DataFiles
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.runtimes.records import spec_from_record

T = TypeVar("T")


class _AofManifest(NamedTuple):
    """The paths in an AOF manifest."""

    base: str  # "" if there is none
    incremental: list[str]
    is_rewritten: bool  # false if the base file is the one from the server's first start


async def inspect_data(runtime: Runtime, record: Record, names: Iterable[str]) -> dict[str, DataFiles]:
    """Describe the data files of these nodes. Only the first bytes of each file are read."""
    settings = spec_from_record(record).settings
    if aof_enabled(settings):
        return await _for_each_node(names, partial(_inspect_aof, runtime, record.name, aof_manifest_path(settings)))
    return await _for_each_node(names, partial(_inspect_rdb, runtime, record.name, rdb_filename(settings)))


async def find_nodes_without_aof(runtime: Runtime, record: Record, names: Iterable[str]) -> frozenset[str]:
    """Return the nodes that should have an AOF, and have no manifest.

    This is for running servers, which may replace their other files at any moment.
    """
    settings = spec_from_record(record).settings
    if not aof_enabled(settings):
        return frozenset()
    manifests = await read_files(runtime, record.name, names, aof_manifest_path(settings))
    return frozenset(name for name, content in manifests.items() if not content)


async def _inspect_rdb(runtime: Runtime, cluster: str, path: str, node: str) -> DataFiles:
    prefix = await runtime.read_beginning(cluster, node, path, HEADER_READ_BYTES)
    if not prefix:
        return DataFiles()
    files = DataFiles((path,), rdb_version=parse_rdb_version(prefix))
    header = parse_rdb_header(prefix)
    if header is None:
        return files
    return replace(files, has_data=header.has_data, header=header, written_at=header.saved_at)


async def _inspect_aof(runtime: Runtime, cluster: str, manifest_path: str, node: str) -> DataFiles:
    content = await runtime.read(cluster, node, manifest_path)
    if not content:
        return DataFiles()
    base, incremental, is_rewritten = _parse_manifest(manifest_path, content)
    listed = [base, *incremental] if base else incremental
    files = DataFiles((*listed, manifest_path))
    if not listed:
        return replace(files, corruption=f"{manifest_path} lists no files")

    prefix = await runtime.read_beginning(cluster, node, base, HEADER_READ_BYTES) if base else b""
    if base.endswith(".rdb") and not prefix:
        # A server treats an empty base file as an empty dataset, and starts.
        return replace(files, corruption=f"{base} is empty or missing")
    written_at = await runtime.changed_at(cluster, node, listed[-1])
    files = replace(files, rdb_version=parse_rdb_version(prefix), written_at=written_at)
    if incremental and not written_at:
        return replace(files, corruption=f"{listed[-1]} is missing")

    header = parse_rdb_header(prefix)
    has_base_data = header.has_data if header else bool(prefix)
    first_bytes = [await runtime.read_beginning(cluster, node, path, 1) for path in incremental]
    files = replace(files, has_data=has_base_data or any(first_bytes))
    if not incremental or first_bytes[-1]:
        return files

    # A server creates this empty file before it writes the manifest. A later change means that writes were erased.
    was_appended_to = written_at > await runtime.changed_at(cluster, node, manifest_path)
    # A power cut can also lose that time. Only a rewrite shows that an AOF without any data is meant to be empty.
    if was_appended_to or not (files.has_data or is_rewritten):
        written_at = await runtime.changed_at(cluster, node, listed[-2] if base else manifest_path)
        files = replace(files, written_at=written_at, may_be_truncated=True)
    return files


def _parse_manifest(path: str, content: bytes) -> _AofManifest:
    """Parse lines such as ``file appendonly.aof.1.base.rdb seq 1 type b``. The server reports invalid ones."""
    base = ""
    incremental = []
    is_rewritten = False
    for line in content.splitlines():
        with suppress(ValueError, KeyError):
            tokens = split_args(line)
            fields = dict(zip(tokens[::2], tokens[1::2], strict=True))
            file_path = str(PurePosixPath(path).with_name(fields[b"file"].decode(errors="surrogateescape")))
            if fields[b"type"] == b"b":
                base = file_path
                is_rewritten = fields[b"seq"] != b"1"
            elif fields[b"type"] == b"i":
                incremental.append(file_path)
    return _AofManifest(base, incremental, is_rewritten)


async def read_files(runtime: Runtime, cluster: str, names: Iterable[str], file: str) -> Mapping[str, bytes]:
    """Read the same file from several nodes, keyed by node. A missing file is returned as empty."""
    return await _for_each_node(names, lambda node: runtime.read(cluster, node, file))


async def _for_each_node(names: Iterable[str], read: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    results, errors = await run_per_node(names, read)
    if errors:
        raise next(iter(errors.values()))
    return results
