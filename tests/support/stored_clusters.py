"""Restores the clusters and directories that earlier commits stored. `tests/released/store.py` created them."""

from __future__ import annotations

import json
import lzma
import shlex
import tarfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import docker
from docker.errors import APIError

from tests.support.paths import PROJECT
from tests.support.prerequisites import find_server
from tests.support.server_module import build_module
from tests.support.waiting import until

CLUSTERS_DIR = PROJECT / "tests" / "released" / "clusters"
SAVED = CLUSTERS_DIR.with_name("saved")
"""The directories written by `save`."""

ORIGINAL_ROOT = Path("/tmp/valkey-bootstrap")
"""The directory in which the clusters were created. Their records contain paths under it."""

NAME = "stored"
KEYS = {f"key{number}": b"%d" % number for number in range(20)}
SEED = "".join(f"SET {key} {value.decode()}\n" for key, value in KEYS.items())
"""The seed data that was at ORIGINAL_ROOT/seed."""

PASSWORD = "first"
NEW_PASSWORD = "second"
READER = ("reader", "third")
"""An additional user of the ACL file, and its password."""

SECRET_SETTING = f"syslog-ident=ldap://app:{PASSWORD}@host"
"""A Sentinel setting whose value contains a secret."""

UPGRADE = ("valkey-8.1", "valkey-9.1")
"""The servers before and after an upgrade. Each was at ORIGINAL_ROOT/VERSION/valkey-server."""


def restore(stored: Path, root: Path, *, record_format: int = 1) -> None:
    """Restore a stored cluster, under a state root or into the engine.

    Args:
        record_format: the format version to write into records of format 1.
    """
    if has_containers(stored):
        restore_containers(stored, docker.from_env().api, record_format)
    else:
        _restore_directory(stored, root, record_format)


def has_containers(stored: Path) -> bool:
    return ".tar" not in stored.suffixes


def read_stored_record(stored: Path) -> dict[str, Any]:
    """Return the JSON of a stored cluster's record. For containers, it is the one in the network's labels."""
    if has_containers(stored):
        labels = json.loads(lzma.decompress(stored.read_bytes()))["network"]["Labels"]
        return json.loads(labels["valkey-bootstrap.record"])
    with tarfile.open(stored) as opened:
        (record,) = [member for member in opened if member.name.endswith("/cluster.json")]
        return json.load(opened.extractfile(record))


def unpack(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as opened:
        # Python has extraction filters since 3.11.4, and warns without one since 3.12. Debian 12 has 3.11.2.
        opened.extraction_filter = getattr(tarfile, "data_filter", None)
        opened.extractall(directory)


def _restore_directory(stored: Path, root: Path, record_format: int) -> None:
    unpack(stored, root)
    (record,) = root.glob("*/cluster.json")
    text = record.read_text().replace('version": 1', f'version": {record_format}')
    for version in UPGRADE:
        if (path := str(ORIGINAL_ROOT / version / "valkey-server")) in text:
            server = find_server(version)
            text = text.replace(f"--server {path}", f"--server {shlex.quote(server)}").replace(path, server)
    seed = root.parent / "seed"
    seed.write_text(SEED)
    record.write_text(_move_project(text, root.parent).replace(str(ORIGINAL_ROOT / "seed"), str(seed)))
    if "tiny.so" in text:  # a core test must not need a compiler
        build_module(root.parent)


def _move_project(record: str, directory: Path) -> str:
    return record.replace(f'"working_directory": "{ORIGINAL_ROOT}"', f'"working_directory": "{directory}"')


def restore_containers(stored: Path, api: docker.APIClient, record_format: int = 1) -> None:
    text = lzma.decompress(stored.read_bytes()).decode().replace('version\\":1', f'version\\":{record_format}')
    network = json.loads(text)["network"]

    def create_network() -> dict[str, Any] | None:
        with suppress(APIError):  # the cluster of another test has the subnet
            return dict(api.create_network(network["Name"], ipam=network["IPAM"], labels=network["Labels"]))
        return None

    # Old versions named a container's network by its id.
    dump = json.loads(text.replace(network["Id"], until(create_network)["Id"]))
    for volume in dump["volumes"]:
        api.create_volume(volume["Name"], labels=volume["Labels"])
    # An infra container comes first, since the others name its id as their network.
    network_modes = {}
    for info in sorted(dump["containers"], key=lambda info: not _is_infra(info)):
        mode = info["HostConfig"]["NetworkMode"]
        if mode in network_modes:
            info["HostConfig"]["NetworkMode"] = network_modes[mode]
            # The engine reports these, but refuses them for a container without its own network.
            info["Config"] |= {"Hostname": "", "ExposedPorts": None}
        networks = {name: {"IPAMConfig": at["IPAMConfig"]} for name, at in info["NetworkSettings"]["Networks"].items()}
        config = {**info["Config"], "HostConfig": info["HostConfig"], "NetworkingConfig": {"EndpointsConfig": networks}}
        container = api.create_container_from_config(config, info["Name"].lstrip("/"))
        if _is_infra(info):
            network_modes[f"container:{info['Id']}"] = f"container:{container['Id']}"
        else:
            api.put_archive(container["Id"], "/data", info["Data"].encode("latin-1"))


def _is_infra(container: dict[str, Any]) -> bool:
    return container["Name"] == f"/{NAME}-infra"
