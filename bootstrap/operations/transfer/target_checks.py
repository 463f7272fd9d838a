"""Checks whether a cluster can accept the data, before any of it is written. All functions are pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from valkey_bootstrap.data.mapped_file import MappedFile
from valkey_bootstrap.data.rdb_format import EXPIRING_FIELDS, VECTOR_SET, first_format, type_name
from valkey_bootstrap.data.snapshot import DUMP_OVERHEAD, Snapshot
from valkey_bootstrap.data.snapshot_summary import KeyNames, SnapshotSummary
from valkey_bootstrap.operations.transfer.source_summary import SourceData
from valkey_bootstrap.operations.transfer.verify_keys import quote_name
from valkey_bootstrap.planning.server_versions import readers_of, reads_format
from valkey_bootstrap.planning.settings import plain_value
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.planning.text import MEGABYTE, listing, megabytes, plural

LIMITS = {
    "cluster-databases": "1",
    "databases": "16",
    "proto-max-bulk-len": "512mb",
    "client-query-buffer-limit": "1gb",
}
"""The settings that decide whether data fits a cluster, with their defaults."""

_COMMAND_OVERHEAD = 256
"""The bytes that a command needs in addition to its largest value, not counting other long arguments."""


class Target(NamedTuple):
    """The properties of a primary that determine which data it can accept."""

    server: ServerInfo
    settings: Mapping[str, str]
    has_modules: bool
    cluster_mode: bool = True

    def limit(self, setting: str) -> int:
        return int(plain_value(self.settings.get(setting, LIMITS[setting])))


def refuse_unfit(data: SourceData, target: Target) -> None:
    """Raise `UsageError` if the target cannot accept all keys and commands."""
    for snapshot, contents in data.snapshots.items():
        _refuse_foreign_keys(snapshot, contents, target)
        _refuse_database(snapshot, max(contents.keys, default=0), target)
        _refuse_large(snapshot, quote_name(contents.largest_name), contents.largest + DUMP_OVERHEAD, target)
    for commands in data.scripts:
        outline = commands.outline
        _refuse_large(commands.script, f"line {outline.largest_line}", outline.largest_word, target)


def _refuse_database(snapshot: Snapshot, last: int, target: Target) -> None:
    setting = "cluster-databases" if target.cluster_mode else "databases"
    if last < target.limit(setting):
        return
    hint = f"give it the setting {setting}={last + 1}"
    if target.cluster_mode:
        hint += ", which needs Valkey 9"
    raise snapshot.unusable(f"has keys in database {last}, which the cluster does not have", hint)


def _refuse_large(file: MappedFile, where: str, size: int, target: Target) -> None:
    needed = {"proto-max-bulk-len": size, "client-query-buffer-limit": size + _COMMAND_OVERHEAD}
    too_low = [setting for setting, least in needed.items() if least > target.limit(setting)]
    if too_low:
        enough = (size + _COMMAND_OVERHEAD) // MEGABYTE + 1
        hint = f"give it the {'settings' if too_low[1:] else 'setting'} "
        hint += " ".join(f"{setting}={enough}mb" for setting in too_low)
        raise file.unusable(f"has a value that is larger than the cluster accepts: {where}, {megabytes(size)}", hint)


def _refuse_foreign_keys(snapshot: Snapshot, contents: SnapshotSummary, target: Target) -> None:
    """Reject keys that the target cannot read. This goes by value type, since most are the same on all servers."""
    formats = {kind: first_format(kind) for kind in contents.kinds}
    unreadable = [kind for kind, written in formats.items() if not reads_format(target.server, written)]
    found = [_described(_type_in_words(kind), contents.kinds[kind]) for kind in unreadable]
    ways = []
    if unreadable:
        ways.append(readers_of(max(formats[kind] for kind in unreadable)))
    for module_type, keys in contents.module_types.items():
        if module_type == VECTOR_SET and target.server.flavor != "redis":
            found.append(_described("vector set", keys))
            ways = ways or ["Redis 8.0 or newer"]
        elif not target.has_modules:
            found.append(_described(f"type {module_type} of a module", keys))
            ways.append("the modules, by --module or another image")
    if found:
        raise snapshot.unusable(
            f"has keys that {target.server} cannot read: {'; '.join(found)}",
            f"use {' and '.join(dict.fromkeys(ways))}; or delete these keys in a copy of the source, and write them "
            "anew with commands",
        )


def _type_in_words(kind: int) -> str:
    return "hash with expiring fields" if kind in EXPIRING_FIELDS else f"{type_name(kind)} of a newer format"


def _described(what: str, keys: KeyNames) -> str:
    names = listing([quote_name(name) for name in keys.first], len(keys.first))
    if keys.count > len(keys.first):
        names += f" and {plural(keys.count - len(keys.first), 'more key')}"
    return f"{names} ({what})"
