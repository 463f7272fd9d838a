"""Removes the containers, volumes and networks of a cluster. The functions block."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from docker import APIClient
from docker.errors import APIError, NotFound

from valkey_bootstrap import clock
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.planning.subnets import infra_name
from valkey_bootstrap.runtimes.engine import labels
from valkey_bootstrap.runtimes.engine.inventory import find_infra, list_containers
from valkey_bootstrap.runtimes.engine.sdk_errors import API_SECONDS, engine_errors, engine_message, is_disk_full
from valkey_bootstrap.runtimes.engine.sidecar import PROBE_LABEL
from valkey_bootstrap.text import listing

ENDPOINT_SECONDS = 5.0
"""Seconds that an engine may take to release the address of an exited container."""


ResourceKind = Literal["container", "infra container", "volume", "network"]
"""The kinds of resources in the order of their removal: a resource that is in use cannot be removed."""


@dataclass(frozen=True, slots=True)
class OwnedResource:
    """A container, volume or network that this tool created, and the node that it belongs to ("" for none)."""

    kind: ResourceKind
    id: str
    name: str
    node: str = ""


def list_owned_resources(api: APIClient, name: str, nodes: Collection[str] | None) -> list[OwnedResource]:
    """Return everything that belongs to a cluster, or only what belongs to some of its nodes."""
    filters = {"label": f"{labels.CLUSTER}={name}"}
    # A killed `doctor` may have left probe containers behind.
    probe_filters = {"label": f"{PROBE_LABEL}={name}"}
    with engine_errors(f"list the containers, volumes and networks of {name}"):
        containers = [
            OwnedResource("container", item["Id"], item["Names"][0].lstrip("/"), item["Labels"].get(labels.NODE, ""))
            for item in (*list_containers(api, filters), *api.containers(all=True, filters=probe_filters))
        ]
        infra = find_infra(api, name)
        if infra is not None:
            containers.append(OwnedResource("infra container", infra["Id"], infra_name(name)))
        volumes = [
            OwnedResource("volume", item["Name"], item["Name"], (item.get("Labels") or {}).get(labels.NODE, ""))
            for item in api.volumes(filters=filters).get("Volumes") or ()
        ]
        networks = [OwnedResource("network", item["Id"], item["Name"]) for item in api.networks(filters=filters)]
    if nodes is None:
        return [*containers, *volumes, *networks]
    return [item for item in (*containers, *volumes) if item.node in nodes]


def remove_resource(api: APIClient, resource: OwnedResource) -> str:
    """Remove a resource by id. Return "" on success, or else the reason for the failure."""
    try:
        with engine_errors("remove it"), suppress(NotFound):
            if resource.kind in ("container", "infra container"):
                _remove_container(api, resource.id)
            elif resource.kind == "volume":
                api.remove_volume(resource.id, force=True)
            else:
                return _remove_network(api, resource.id)
    except BootstrapError as error:
        return error.message
    return ""


def _remove_container(api: APIClient, container: str) -> None:
    try:
        # The server is killed, not stopped: its data is removed too, and saving it first would only take time. With
        # `v` anonymous volumes, which an image may declare, are removed as well.
        api.remove_container(container, force=True, v=True)
    except APIError as error:
        if error.status_code != 409 or "already in progress" not in engine_message(error):
            raise
        # Another command is already removing the container, so wait until it is gone.
        api.wait(container, timeout=API_SECONDS, condition="removed")


def _remove_network(api: APIClient, network: str) -> str:
    """Remove a network. Return "" on success, or else the reason for the failure."""
    deadline = clock.monotonic() + ENDPOINT_SECONDS
    # When a container exits, the engine first removes it from the network's list, and releases its address later.
    while True:
        attached = _attached_containers(api, network)
        if attached:
            return f"in use by {listing(attached, 3)}"
        if _try_to_remove_network(api, network):
            return ""
        if clock.monotonic() > deadline:
            return f"its addresses were not released within {ENDPOINT_SECONDS:g} s"
        time.sleep(0.1)


def _try_to_remove_network(api: APIClient, network: str) -> bool:
    """Remove a network, and return True. Return False if addresses on it are still in use."""
    try:
        api.remove_network(network)
    except APIError as error:
        if "active endpoints" in engine_message(error):
            return False
        # With a full disk, the engine may report an error although it has removed the network.
        if not is_disk_full(engine_message(error)) or api.networks(ids=[network]):
            raise
    return True


def _attached_containers(api: APIClient, network: str) -> list[str]:
    """Describe the containers that are still attached to a network, and so prevent its removal."""
    attached = api.inspect_network(network).get("Containers") or {}
    return [f"the container {container['Name']}" for container in attached.values()]
