"""Converts what earlier versions stored. Every other module knows only the current record format.

A record is converted whenever it is read, and stored in the current format at its next change. The labels of containers
never change, so no conversion can ever be removed. CONTRIBUTING.md lists the formats.
"""

from __future__ import annotations

import json
import platform
from collections.abc import Collection, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from typing import Any

from valkey_bootstrap.runtimes.base import Runtime
from valkey_bootstrap.runtimes.owners import owner_info
from valkey_bootstrap.runtimes.stored_state import StoredState, load_faults

RECORD_FORMAT = 6

# What formats 1 to 5 meant by omitting a field. These values must not follow the defaults of new clusters.
_OMITTED_FROM_RECORD: Mapping[str, Any] = {
    "sources": None,
    "allow_eviction": False,
    "insecure": False,
    "working_directory": "",
    "state": {
        "faults": [],
        "shards": {},
        "owners": {},
        "loading": None,
        "unfinished_sets": [],
        "first_password": False,
        "two_passwords": False,
    },
}
_OMITTED_FROM_SPEC: Mapping[str, Any] = {
    "bind": None,
    "modules": [],
    "mode": "cluster",
    "sentinels": None,
    "quorum": None,
    "sentinel_port": None,
    "primary_name": None,
    "sentinel_settings": {},
    "sentinel_auth": False,
}
_OMITTED_FROM_ANNOUNCEMENT = {"shared_namespace": False, "attached": False}

_FAULTS_FILE = "faults"
_LOADING_FILE = "filling"
"""The secret files in which format 1 had its injected faults, and a mark for partially loaded seed data."""

_SERVER_DEFAULTS = {"cluster-migration-barrier": "1", "appendfsync": "everysec"}
"""Earlier versions did not configure these for a cluster node. One that they started still has these values."""


def migrate_record(document: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a record in the current format. Raises `ValueError` if it has a newer one."""
    version = document["format_version"]
    if version not in range(1, RECORD_FORMAT + 1):
        raise ValueError(f"a newer valkey-bootstrap wrote it, in format {version} instead of {RECORD_FORMAT}")
    if version == RECORD_FORMAT:
        return document
    return {
        **deepcopy(_OMITTED_FROM_RECORD),
        **document,
        "format_version": RECORD_FORMAT,
        "server": {"modules": [], **document["server"]},
        "spec": _migrate_spec(document["spec"]),
        "owner": _migrate_owner(document["owner"]),
        "announcement": _migrate_announcement(document["announcement"]),
        "nodes": [migrate_node(entry) for entry in document["nodes"]],
    }


def migrate_node(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return a node's entry in the current format. In the label of its container, it has no format version."""
    return {"sentinel": False, **entry}


def _migrate_spec(stored: Mapping[str, Any]) -> dict[str, Any]:
    spec = {**deepcopy(_OMITTED_FROM_SPEC), **stored, "settings": {**stored["settings"]}}
    if "loadmodule" in spec["settings"]:
        spec["modules"] = [*spec["modules"], spec["settings"].pop("loadmodule")]
    if spec["announce"] == "same-port":
        spec["announce"] = "client-address"
    return spec


def _migrate_announcement(stored: Mapping[str, Any] | None) -> dict[str, Any] | None:
    if stored is None:
        return None
    announcement = {**_OMITTED_FROM_ANNOUNCEMENT, **stored}
    if stored["strategy"] == "same-port":
        # Keep announcing a name, because other nodes of the cluster may still be running and announcing it.
        name = "" if stored["address"] else "localhost"
        announcement |= {"strategy": "client-address", "name": name, "inside": name}
    return announcement


def _migrate_owner(owner: Mapping[str, Any]) -> Mapping[str, Any]:
    """Convert an owner that is identified by only a hostname and a start time in seconds."""
    if not isinstance(owner.get("started"), float):
        return owner
    if owner["machine"] != platform.node():
        return {**owner, "started": None}
    import psutil

    current = owner_info(owner["pid"])
    with suppress(psutil.NoSuchProcess):
        if abs(psutil.Process(owner["pid"]).create_time() - owner["started"]) <= 1:
            return current
    return {**current, "started": None}  # this matches no process


def has_state_files(secrets: Mapping[str, bytes]) -> bool:
    return bool(secrets.get(_FAULTS_FILE) or secrets.get(_LOADING_FILE))


async def record_state(runtime: Runtime, cluster: str, state: StoredState) -> None:
    """Write the state to the record, and then empty the secret files that would override it."""
    await runtime.store_state(cluster, state)
    secrets = await runtime.stored_secrets(cluster)
    emptied = {name: b"" for name in (_FAULTS_FILE, _LOADING_FILE) if secrets.files.get(name)}
    await runtime.store_secrets(cluster, emptied)


def with_state_files(recorded: StoredState, secrets: Mapping[str, bytes]) -> StoredState:
    """Return the recorded state with that of the secret files. A file with content is newer than the record."""
    state = recorded
    if secrets.get(_FAULTS_FILE):
        faults, before_faults = load_faults(json.loads(secrets[_FAULTS_FILE]))
        state = replace(state, faults=faults, before_faults=before_faults)
    if secrets.get(_LOADING_FILE):
        state = replace(state, loading=())
    return state


def find_unconfigured(live: Mapping[str, str], requested: Collection[str]) -> set[str]:
    """Return the settings of a running cluster node that may differ only because an earlier version started it."""
    return {key for key, value in _SERVER_DEFAULTS.items() if live.get(key) == value and key not in requested}


def password_as_stored(password: str | None, stored: Collection[str]) -> str | None:
    """Return the password with a byte order mark, if the cluster has stored the mark of its file as part of it."""
    with_bom = f"\N{BYTE ORDER MARK}{password}"
    if password and password not in stored and with_bom in stored:
        return with_bom
    return password
