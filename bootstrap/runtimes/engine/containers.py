"""Starts and controls node containers, and copies files into them. All functions block."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from http import HTTPStatus
from pathlib import PurePosixPath
from typing import Any

from docker import APIClient
from docker.errors import NotFound
from docker.types import LogConfig, Mount

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.configuration import (
    ACL_FILE,
    DATA_FOLDER,
    NODES_FILE,
    VOLUME_FOLDER,
    program_arguments,
)
from valkey_bootstrap.planning.plan import Container, PlannedNode
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.runtimes.base import Action
from valkey_bootstrap.runtimes.engine import labels
from valkey_bootstrap.runtimes.engine.archives import SERVER_UID, pack, unpack_beginning, unpack_one
from valkey_bootstrap.runtimes.engine.failures import control_error, engine_errors, not_running, start_error
from valkey_bootstrap.runtimes.engine.inventory import UP, find_container, find_network
from valkey_bootstrap.runtimes.file_locks import deleted_meanwhile
from valkey_bootstrap.runtimes.nodes_conf import for_another_program, with_equal_shards
from valkey_bootstrap.runtimes.records import program_text

LOG_BYTES = "10m"


def remove_stopped(api: APIClient, name: str, node: str) -> dict[str, bytes]:
    """Remove a node's container if it is stopped, keeping its volume. Return repaired files for its replacement."""
    with engine_errors(f"replace the container of {node}"):
        found = find_container(api, name, node)
        if found is None or found["State"] in UP:
            return {}
        repaired = _repaired(api, found["Id"], same_image=False)
        api.remove_container(found["Id"])
    return repaired


def start_node(
    api: APIClient,
    name: str,
    node: PlannedNode,
    files: Mapping[str, bytes],
    first: Mapping[str, bytes],
    server: ServerInfo | None = None,
) -> None:
    """Start a node's container, creating it if necessary. `server` is the server detected by the survey."""
    network = find_network(api, name)
    if network is None or node.container is None:
        raise deleted_meanwhile(name)
    with engine_errors(f"start {node.name}", mapped=partial(start_error, node)):
        found = find_container(api, name, node.name)
        if found is not None and found["State"] in UP:
            return
        if found is None:
            if first and not _has_volume(api, node.container.volume):
                files = {**first, **files}
            container = _create(api, network, node, node.container, server)
        else:
            container = found["Id"]
            if not _is_attached(found, network):
                # The network was pruned while the container was stopped, and has been recreated.
                api.connect_container_to_network(container, network["Id"], ipv4_address=node.container.address)
            files = {**_repaired(api, container), **files}
        if ACL_FILE in files and _read(api, container, ACL_FILE):
            files = {file: content for file, content in files.items() if file != ACL_FILE}
        _copy(api, container, files, volume=bool(node.container.volume))
        api.start(container)


def provide_node(api: APIClient, name: str, node: PlannedNode, server: ServerInfo | None) -> None:
    """Create a node's container if it does not exist."""
    network = find_network(api, name)
    if network is None or node.container is None:
        raise deleted_meanwhile(name)
    with engine_errors(f"create {node.name}", mapped=partial(start_error, node)):
        if find_container(api, name, node.name) is None:
            _create(api, network, node, node.container, server)


def control_node(api: APIClient, name: str, node: str, action: Action) -> Callable[[], bool]:
    """Stop, kill, pause or resume a node's container. Return a function that checks whether the server has exited."""
    with engine_errors(f"{action} {node}", mapped=partial(control_error, name, node)):
        found = find_container(api, name, node)
        if found is None or found["State"] not in UP:
            raise not_running(name, node)
        if found["State"] == "paused" and action in ("stop", "resume"):
            # A paused server cannot handle SIGTERM.
            api.unpause(found["Id"])
        if action == "stop":
            # `api.stop` would kill the server after a timeout, even while it is saving its data.
            api.kill(found["Id"], signal="SIGTERM")
        elif action == "kill":
            api.kill(found["Id"], signal="SIGKILL")
        elif action == "pause" and found["State"] == "running":
            api.pause(found["Id"])
    return partial(_has_ended, api, found["Id"], node)


def _has_ended(api: APIClient, container: str, node: str) -> bool:
    with engine_errors(f"inspect {node}"), suppress(NotFound):
        return not api.inspect_container(container)["State"]["Running"]
    return True


def put_files(api: APIClient, name: str, node: str, files: Mapping[str, bytes]) -> None:
    with engine_errors(f"copy files to {node}"):
        found = find_container(api, name, node)
        if found is None:
            raise not_running(name, node)
        volumes = {each.get("Destination") for each in found.get("Mounts") or ()}
        _copy(api, found["Id"], files, volume=VOLUME_FOLDER in volumes)


def read_node_file(api: APIClient, name: str, node: str, file: str) -> bytes:
    with engine_errors(f"read {file} of {node}"):
        found = find_container(api, name, node)
        if not found:
            return b""
        return _read(api, found["Id"], file)


def read_beginning(api: APIClient, name: str, node: str, file: str, size: int) -> bytes:
    """Return the first bytes of a file in a node's directory, or empty bytes if it does not exist."""
    with engine_errors(f"read {file} of {node}"):
        found = find_container(api, name, node)
        if not found:
            return b""
        # The engine locks the container during the transfer, which the SDK's `get_archive` cannot abort.
        url = f"{api.base_url}/v{api.api_version}/containers/{found['Id']}/archive"
        query = {"path": f"{DATA_FOLDER}/{file}"}
        plain = {"Accept-Encoding": "identity"}
        with api.get(url, params=query, headers=plain, stream=True, timeout=api.timeout) as response:
            if response.status_code == HTTPStatus.NOT_FOUND:
                return b""
            response.raise_for_status()
            return unpack_beginning(response.raw, size)


def file_time(api: APIClient, name: str, node: str, file: str) -> float:
    """Return the modification time of a file in a node's directory, or 0 if it does not exist."""
    with engine_errors(f"look at {file} of {node}"):
        found = find_container(api, name, node)
        if not found:
            return 0.0
        # The SDK would request the whole file.
        url = f"{api.base_url}/v{api.api_version}/containers/{found['Id']}/archive"
        response = api.head(url, params={"path": f"{DATA_FOLDER}/{file}"}, timeout=api.timeout)
        if response.status_code == HTTPStatus.NOT_FOUND:
            return 0.0
        response.raise_for_status()
    described = json.loads(base64.b64decode(response.headers["X-Docker-Container-Path-Stat"]))
    # Files written by `put_files` have an mtime of 0, and must not be reported as missing.
    return max(1.0, datetime.fromisoformat(described["mtime"]).timestamp())


def _read(api: APIClient, container: str, file: str) -> bytes:
    with suppress(NotFound):
        chunks, _ = api.get_archive(container, f"{DATA_FOLDER}/{file}")
        return unpack_one(chunks)
    return b""


def _copy(api: APIClient, container: str, files: Mapping[str, bytes], *, volume: bool) -> None:
    # A container with a volume has a read-only root file system, so files can be copied only into the volume.
    root = PurePosixPath(VOLUME_FOLDER if volume else "/")
    folder = str(PurePosixPath(DATA_FOLDER).relative_to(root))
    api.put_archive(container, str(root), pack(folder, files))


def _repaired(api: APIClient, container: str, *, same_image: bool = True) -> dict[str, bytes]:
    """Return the repaired `nodes.conf` of a stopped container, or no files if it needs no repair.

    Unnecessary writes are avoided because the engine does not replace files atomically: a full disk would leave the
    file truncated.
    """
    content = _read(api, container, NODES_FILE)
    repaired = with_equal_shards(content)
    if not same_image:
        repaired = for_another_program(repaired)
    if repaired == content:
        return {}
    return {NODES_FILE: repaired}


def _create(
    api: APIClient, network: Mapping[str, Any], node: PlannedNode, wanted: Container, server: ServerInfo | None
) -> str:
    own_labels = labels.node_labels(network["Labels"], node)
    mounts = []
    if wanted.volume:
        # Podman ignores the labels of a mount.
        api.create_volume(wanted.volume, labels=own_labels)
        mounts = [Mount(VOLUME_FOLDER, wanted.volume, no_copy=True)]
    host_config = api.create_host_config(
        # Use the name: with the network's id, the container could never start again after the network is pruned.
        network_mode=network["Name"],
        port_bindings=_bindings(wanted.published),
        extra_hosts=dict(wanted.hosts) or None,
        mounts=mounts,
        mem_limit=wanted.memory or None,
        memswap_limit=wanted.memory or None,
        # A crashed server stays down, with its exit code and its log, until the user reruns the command. The other
        # policies would hide crashes, and restart a misconfigured server endlessly (on-failure, always). They would
        # start servers at every boot without being asked (always, unless-stopped). They would also undo a kill that a
        # failover test relies on.
        restart_policy={"Name": "no"},
        # A server needs no Linux capabilities.
        cap_drop=["ALL"],
        security_opt=["no-new-privileges"],
        # A server writes only to its volume. Without one, its files are on the root file system, which stays writable.
        read_only=bool(wanted.volume),
        log_config=LogConfig(type=LogConfig.types.JSON, config={"max-size": LOG_BYTES, "max-file": "2"}),
    )
    endpoint_config = api.create_endpoint_config(ipv4_address=wanted.address)
    image = wanted.image
    if server is not None and server.build and server.path == image:
        own_labels = {**own_labels, labels.PROGRAM: program_text(server)}
        image = _name_or_id(api, server)
    made = api.create_container(
        image=image,
        name=node.name,
        hostname=node.name,
        user=f"{SERVER_UID}:{SERVER_UID}",
        # Bypass the image's entry point, which starts as root to change file ownership before it drops privileges.
        entrypoint=[wanted.program],
        command=program_arguments(node, DATA_FOLDER),
        ports=[(each.port, "tcp") for each in wanted.published],
        host_config=host_config,
        networking_config={"EndpointsConfig": {network["Name"]: endpoint_config}},
        labels=own_labels,
    )
    return str(made["Id"])


def _name_or_id(api: APIClient, server: ServerInfo) -> str:
    """Return the image's name, which `docker ps` shows, or its id if the name now refers to a different image."""
    with suppress(NotFound):
        if api.inspect_image(server.path)["Id"] == server.build:  # type: ignore[no-untyped-call]
            return server.path
    return server.build


def _has_volume(api: APIClient, volume: str) -> bool:
    """Return whether a node's volume, which may hold its data, exists. An empty name means no volume."""
    if not volume:
        return False
    try:
        api.inspect_volume(volume)
    except NotFound:
        return False
    return True


def _bindings(published: Sequence[Address]) -> dict[int | str, list[tuple[str, int]]]:
    found: dict[int | str, list[tuple[str, int]]] = {}
    for each in published:
        found.setdefault(f"{each.port}/tcp", []).append((each.host, each.port))
    return found


def _is_attached(container: Mapping[str, Any], network: Mapping[str, Any]) -> bool:
    networks = container["NetworkSettings"]["Networks"].values()
    # Podman reports the name of a network as its id.
    return any(each.get("NetworkID") in (network["Id"], network["Name"]) for each in networks)
