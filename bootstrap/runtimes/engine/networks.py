"""Connects containers to the network of a cluster: nodes, infra containers and dev containers. The functions block."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from docker import APIClient
from docker.errors import APIError, create_api_error_from_http_exception
from requests import HTTPError

from valkey_bootstrap.errors import RuntimeUnavailable
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.plan import Container
from valkey_bootstrap.planning.site import EngineLocation
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.runtimes.engine.facts import detect_own_container
from valkey_bootstrap.runtimes.engine.inventory import find_network, is_cluster_container
from valkey_bootstrap.runtimes.engine.sdk_errors import engine_errors

_DEV_CONTAINER_ALIAS = "valkey-bootstrap-client"
"""The network alias that marks the containers that this tool has attached. An attachment cannot have labels."""


class NetworkOptions(NamedTuple):
    """The arguments of the SDK's `create_host_config` and `create_container` that concern the network."""

    host_config: Mapping[str, Any]
    container: Mapping[str, Any]


def own_namespace_options(
    api: APIClient, hostname: str, planned: Container, aliases: Sequence[str] = ()
) -> NetworkOptions:
    """Return the options of a container that has its own address and published ports."""
    endpoint = api.create_endpoint_config(ipv4_address=planned.address, aliases=list(aliases))
    return NetworkOptions(
        host_config={
            # Use the name: with the network's id, the container could never start again after the network is pruned.
            "network_mode": planned.network,
            "port_bindings": _port_bindings(planned.published),
            "extra_hosts": dict(planned.hosts) or None,
            "sysctls": {"net.ipv4.ip_default_ttl": str(planned.ttl)} if planned.ttl else None,
        },
        container={
            "hostname": hostname,
            "ports": [(address.port, "tcp") for address in planned.published],
            "networking_config": {"EndpointsConfig": {planned.network: endpoint}},
        },
    )


def shared_namespace_options(owner: str) -> NetworkOptions:
    """Return the options of a container that uses the network namespace of another one."""
    return NetworkOptions(host_config={"network_mode": f"container:{owner}"}, container={})


def _port_bindings(published: Sequence[Address]) -> dict[int | str, list[tuple[str, int]]]:
    bindings: dict[int | str, list[tuple[str, int]]] = {}
    for address in published:
        bindings.setdefault(f"{address.port}/tcp", []).append((address.host, address.port))
    return bindings


def reconnect(
    api: APIClient, container: Mapping[str, Any], network: Mapping[str, Any], address: str, aliases: Sequence[str] = ()
) -> None:
    """Connect a container again if it was disconnected, or if the network was pruned and has been recreated."""
    if not _is_attached(container, network):
        api.connect_container_to_network(container["Id"], network["Id"], ipv4_address=address, aliases=list(aliases))


def _is_attached(container: Mapping[str, Any], network: Mapping[str, Any]) -> bool:
    networks = (container["NetworkSettings"].get("Networks") or {}).values()
    # Podman reports the name of a network as its id.
    return any(attachment.get("NetworkID") in (network["Id"], network["Name"]) for attachment in networks)


def attach_own_container(api: APIClient, cluster: str) -> None:
    """Attach the container of this process to a cluster's network, unless it already is."""
    network = find_network(api, cluster)
    if network is None:
        return
    container = detect_own_container()
    with engine_errors(f"attach this container to {network['Name']}"):
        if _is_attached(api.inspect_container(container), network):
            return
        try:
            _connect_without_default_route(api, container, network["Id"])
        except APIError:
            # A concurrent command may have been first.
            if not _is_attached(api.inspect_container(container), network):
                raise


def _connect_without_default_route(api: APIClient, container: str, network: str) -> None:
    """A new default route would break the container's connections. The SDK lacks `GwPriority`, of Docker 28."""
    endpoint: dict[str, Any] = {"Aliases": [_DEV_CONTAINER_ALIAS], "GwPriority": -1}
    url = f"{api.base_url}/v{api.api_version}/networks/{network}/connect"
    response = api.post(url, json={"Container": container, "EndpointConfig": endpoint}, timeout=api.timeout)
    if not response.ok:
        create_api_error_from_http_exception(HTTPError(response=response))


def detach_containers(api: APIClient, cluster: str) -> list[str]:
    """Detach all containers but the cluster's own from its network, and return those that the user had attached.

    That includes stopped ones, which could not start again after the network is removed.
    """
    network = find_network(api, cluster)
    if network is None:
        return []
    detached = []
    with engine_errors(f"list the containers on {network['Name']}"):
        for entry in api.containers(all=True, filters={"network": network["Name"]}):
            if is_cluster_container(entry, cluster):
                continue
            # The container may be gone by now. If it stays attached, removing the network reports that.
            with suppress(APIError):
                attachments = api.inspect_container(entry["Id"])["NetworkSettings"].get("Networks") or {}
                api.disconnect_container_from_network(entry["Id"], network["Name"], force=True)
                if _DEV_CONTAINER_ALIAS not in (attachments.get(network["Name"], {}).get("Aliases") or ()):
                    detached.append(entry["Names"][0].lstrip("/"))
    return sorted(detached)


def require_route(record: Record, location: EngineLocation) -> None:
    """Raise `RuntimeUnavailable` if the cluster was created in a dev container and this is the host, or vice versa."""
    if record.announcement is None or record.announcement.attached == (location == "dev-container"):
        return
    origin = "in a dev container" if record.announcement.attached else "on the host"
    raise RuntimeUnavailable(
        f'"{record.name}" was created {origin}, and its addresses cannot be reached from here',
        code="inside-desktop",
        hint=f"run this command {origin}, or create another cluster with --name",
    )
