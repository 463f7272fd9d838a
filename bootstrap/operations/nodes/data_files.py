"""Inspects the AOF or the RDB snapshot of nodes, without starting a server."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import PurePosixPath

from valkey_bootstrap.concurrency import run_on_all_nodes
from valkey_bootstrap.data.rdb_format import parse_rdb_version
from valkey_bootstrap.data.rdb_header import HEADER_READ_BYTES, parse_rdb_header
from valkey_bootstrap.planning.quoting import split_args
from valkey_bootstrap.planning.server_config import aof_enabled, aof_manifest_path, rdb_filename
from valkey_bootstrap.reconcile.rules.data_files import TAIL_BYTES, AofFacts, AofManifest, DataFiles, describe_aof
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.runtimes.records import spec_from_record

_HEADER = slice(HEADER_READ_BYTES)
_TAIL = slice(-TAIL_BYTES, None)


async def inspect_data(runtime: Runtime, record: Record, names: Iterable[str]) -> dict[str, DataFiles]:
    """Describe the data files of these nodes."""
    settings = spec_from_record(record).settings
    if aof_enabled(settings):
        return await run_on_all_nodes(names, partial(_inspect_aof, runtime, record.name, aof_manifest_path(settings)))
    return await run_on_all_nodes(names, partial(_inspect_rdb, runtime, record.name, rdb_filename(settings)))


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
    prefix = await runtime.read(cluster, node, path, _HEADER)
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
    manifest = _parse_manifest(manifest_path, content)
    base_prefix = await runtime.read(cluster, node, manifest.base, _HEADER) if manifest.base else b""
    tails = [await runtime.read(cluster, node, path, _TAIL) for path in manifest.incremental]
    changed_at = {path: await runtime.changed_at(cluster, node, path) for path in (*manifest.listed, manifest_path)}
    return describe_aof(AofFacts(manifest, base_prefix, tails, changed_at))


def _parse_manifest(path: str, content: bytes) -> AofManifest:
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
    return AofManifest(path, base, incremental, is_rewritten)


async def read_files(runtime: Runtime, cluster: str, names: Iterable[str], file: str) -> Mapping[str, bytes]:
    """Read the same file from several nodes, keyed by node. A missing file is returned as empty."""
    return await run_on_all_nodes(names, lambda node: runtime.read(cluster, node, file))
