"""Checks whether a cluster can accept the data, before any of it is written. All functions are pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from valkey_bootstrap.data.mapped_file import MappedFile
from valkey_bootstrap.data.rdb_format import NO_EVICT_VERSION, VALUE_FORMATS, VECTOR_SET, VERSION_BYTES
from valkey_bootstrap.data.snapshot import DUMP_OVERHEAD, Snapshot
from valkey_bootstrap.data.snapshot_summary import KeySample, SnapshotSummary
from valkey_bootstrap.operations.transfer.source_summary import SourceData
from valkey_bootstrap.operations.transfer.verify_keys import quote_name
from valkey_bootstrap.planning.server_versions import can_read_rdb, converts_listpacks, describe_rdb_readers
from valkey_bootstrap.planning.settings import normalize_value
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.text import MEGABYTE, listing, megabytes, plural

LIMITS = {
    "cluster-databases": "1",
    "databases": "16",
    "proto-max-bulk-len": "512mb",
    "client-query-buffer-limit": "1gb",
}
"""The settings that decide whether data fits a cluster, with their defaults."""

_COMMAND_OVERHEAD = 256
"""The bytes that a command needs in addition to its largest value, not counting other long arguments."""


class LoadTarget(NamedTuple):
    """The properties of a primary that determine which data it can accept."""

    server: ServerInfo
    settings: Mapping[str, str]
    has_modules: bool
    cluster_mode: bool = True

    def limit(self, setting: str) -> int:
        return int(normalize_value(self.settings.get(setting, LIMITS[setting])))


def prepare_for_target(data: SourceData, target: LoadTarget) -> None:
    """Choose how snapshots are sent. Raises `UsageError` if the target cannot accept all keys and commands."""
    for snapshot, summary in data.snapshots.items():
        is_converted = converts_listpacks(target.server, snapshot.rdb_version)
        snapshot.dump_version = snapshot.rdb_version.to_bytes(VERSION_BYTES, "little") if is_converted else b""
        _refuse_unreadable_keys(snapshot, summary, target)
        _refuse_missing_database(snapshot, max(summary.keys, default=0), target)
        _refuse_oversized_value(snapshot, quote_name(summary.largest_name), summary.largest + DUMP_OVERHEAD, target)
    for commands in data.scripts:
        script_summary = commands.summary
        _refuse_oversized_value(
            commands.script, f"line {script_summary.largest_line}", script_summary.largest_arg, target
        )


def _refuse_missing_database(snapshot: Snapshot, highest_db: int, target: LoadTarget) -> None:
    setting = "cluster-databases" if target.cluster_mode else "databases"
    if highest_db < target.limit(setting):
        return
    hint = f"configure the cluster with the setting {setting}={highest_db + 1}"
    if target.cluster_mode:
        hint += ", which requires Valkey 9"
    raise snapshot.source_error(f"has keys in database {highest_db}, which the cluster does not have", hint)


def _refuse_oversized_value(file: MappedFile, location: str, size: int, target: LoadTarget) -> None:
    needed = {"proto-max-bulk-len": size, "client-query-buffer-limit": size + _COMMAND_OVERHEAD}
    too_low = [setting for setting, minimum in needed.items() if minimum > target.limit(setting)]
    if too_low:
        suggested_mb = (size + _COMMAND_OVERHEAD) // MEGABYTE + 1
        hint = f"configure the cluster with the {'settings' if too_low[1:] else 'setting'} "
        hint += " ".join(f"{setting}={suggested_mb}mb" for setting in too_low)
        raise file.source_error(f"has a value larger than the cluster accepts: {location}, {megabytes(size)}", hint)


def _refuse_unreadable_keys(snapshot: Snapshot, summary: SnapshotSummary, target: LoadTarget) -> None:
    """Reject keys that the target cannot read. This goes by value type, since most are the same on all servers."""
    formats = {kind: VALUE_FORMATS[kind].since for kind in summary.kinds}
    unreadable = [kind for kind, rdb_format in formats.items() if not can_read_rdb(target.server, rdb_format)]
    problems = [_describe_keys(_describe_type(kind), summary.kinds[kind]) for kind in unreadable]
    remedies = []
    if summary.no_evict and not can_read_rdb(target.server, NO_EVICT_VERSION):
        protected = KeySample(len(summary.no_evict), [summary.no_evict[0].name])
        problems.append(_describe_keys("protected from eviction", protected))
        remedies.append(describe_rdb_readers(NO_EVICT_VERSION))
    elif unreadable:
        remedies.append(describe_rdb_readers(max(formats[kind] for kind in unreadable)))
    for module_type, keys in summary.module_types.items():
        if module_type == VECTOR_SET and target.server.flavor != "redis":
            problems.append(_describe_keys("vector set", keys))
            remedies = remedies or ["Redis 8.0 or newer"]
        elif not target.has_modules:
            problems.append(_describe_keys(f"module type {module_type}", keys))
            remedies.append("the required modules, via --module or another image")
    if problems:
        raise snapshot.source_error(
            f"has keys that {target.server} cannot read: {'; '.join(problems)}",
            f"use {' and '.join(dict.fromkeys(remedies))}; or delete these keys in a copy of the source, "
            "and recreate them with commands",
        )


def _describe_type(kind: int) -> str:
    value = VALUE_FORMATS[kind]
    return value.type_name + (f" with expiring {value.expiring}" if value.expiring else " in a newer format")


def _describe_keys(description: str, keys: KeySample) -> str:
    names = listing([quote_name(name) for name in keys.first], len(keys.first))
    if keys.count > len(keys.first):
        names += f" and {plural(keys.count - len(keys.first), 'more key')}"
    return f"{names} ({description})"
