"""Queries the engine for existing clusters, the state of their containers, and the facts that planning needs.

All functions block. None of them modifies a cluster.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from typing import Any

from docker import APIClient
from docker.errors import APIError, NotFound

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.site import Engine, EngineLocation, EngineProduct, Host, ServerInfo, Site
from valkey_bootstrap.planning.subnets import EngineNetwork, infra_name
from valkey_bootstrap.runtimes import addresses, local_ports
from valkey_bootstrap.runtimes.base import LOG_LINES, Record
from valkey_bootstrap.runtimes.engine import labels
from valkey_bootstrap.runtimes.engine.connection import engine_endpoint, engine_hostname
from valkey_bootstrap.runtimes.engine.facts import (
    PUBLISHES_LOCALLY,
    describe_networks,
    detect_location,
    engine_product,
    is_in_namespace_of,
    is_reachable_at,
    namespace_owner,
    server_from_inspect,
    taken_ports,
)
from valkey_bootstrap.runtimes.engine.images import Images
from valkey_bootstrap.runtimes.engine.sdk_errors import engine_errors, is_container_gone
from valkey_bootstrap.runtimes.records import load_binary_info, reserved_ports
from valkey_bootstrap.runtimes.server_state import Server

RUNTIME_KIND = "docker"
"""The name of this kind of runtime."""

UP_STATES = frozenset({"running", "paused"})
"""The container states in which the server process exists."""


def engine_version(api: APIClient) -> str:
    with engine_errors("report its version"):
        return str(api.version()["Version"])


def engine_id(api: APIClient) -> str:
    """Return a short engine id that is safe to use in a file name."""
    with engine_errors("report its ID"):
        info = api.info()
    raw_id = str(info.get("ID") or "unknown")
    if engine_product(info) == "podman":
        # Podman generates a new id for every response.
        raw_id = sha256(f"{info['Name']} {info['DockerRootDir']}".encode()).hexdigest()
    return "engine-" + re.sub(r"\W", "", raw_id)[:12].lower()


def locate_engine(api: APIClient) -> EngineLocation:
    with engine_errors("report where it runs"):
        return detect_location(api.info(), api.containers(all=True))


def survey_engine(
    api: APIClient, images: Images, image: str, names: Collection[str], recorded: ServerInfo | None = None
) -> Site:
    """Collect the facts needed to plan containers of this image.

    Args:
        names: host names to resolve on this machine.
        recorded: the server of an existing cluster. Existing and new containers use its image, even if the image name
            now refers to a different one.
    """
    with engine_errors("list containers and networks"):
        info = api.info()
        version = api.version()["Version"]
        containers = api.containers(all=True)
        networks = api.networks()
    location = detect_location(info, containers)
    machine = engine_hostname(engine_endpoint())
    server, assumptions = images.detect_server(image, recorded.build if recorded else "")
    modules = recorded.modules if recorded else images.list_modules(server)
    engine_networks = describe_networks(networks, containers)
    return Site(
        runtime=RUNTIME_KIND,
        hosts=(Host(info.get("Name") or machine),),
        server=replace(server, modules=modules),
        taken_ports=taken_ports(containers, location),
        reserved_ports=reserved_ports(list_records(api)),
        ephemeral_ports=local_ports.ephemeral_ports(),
        seed=secrets.randbelow(2**32),
        assumptions=assumptions,
        engine=_describe_engine(location, version, machine, engine_networks, engine_product(info)),
        names=addresses.resolve_hosts(names),
    )


def _describe_engine(
    location: EngineLocation, version: str, machine: str, networks: tuple[EngineNetwork, ...], product: EngineProduct
) -> Engine:
    used_subnets = {network.subnet for network in networks}
    free_neighbours = 0
    if location == "local":
        used_subnets = used_subnets.union(addresses.routed_subnets())
        free_neighbours = addresses.free_neighbour_entries()
    return Engine(location, version, machine, tuple(sorted(used_subnets)), free_neighbours, product, networks)


def list_records(api: APIClient, name: str | None = None) -> tuple[Record, ...]:
    """Return the records of all clusters, or of the cluster with this name."""
    filters = {"label": labels.CLUSTER}
    if name is not None:
        filters = {"label": f"{labels.CLUSTER}={name}"}
    with engine_errors("list clusters"):
        networks = api.networks(filters=filters)
        containers = list_containers(api, filters)
        volumes = api.volumes(filters=filters).get("Volumes") or []
    network_labels = {resource["Labels"][labels.CLUSTER]: resource["Labels"] for resource in networks}
    record_volumes = _group_by_cluster([resource for resource in volumes if labels.GENERATION in resource["Labels"]])
    volumes = [resource for resource in volumes if labels.GENERATION not in resource["Labels"]]
    cluster_containers = _group_by_cluster(containers)
    # Volumes are included: a cluster still exists, with its data, if its containers and its network were pruned.
    node_resources = _group_by_cluster([*volumes, *containers])
    records = []
    for cluster in sorted({*network_labels, *record_volumes, *node_resources}):
        members = {
            resource["Labels"].get(labels.NODE, ""): resource["Labels"] for resource in node_resources.get(cluster, [])
        }
        try:
            record = labels.read_record(
                network_labels.get(cluster),
                list(members.values()),
                runtime=RUNTIME_KIND,
                record_volumes=[resource["Labels"] for resource in record_volumes.get(cluster, [])],
            )
        except ValueError as error:
            unreadable = _bad_record_error(cluster, error)
            if name is not None:
                raise unreadable from error
            records.append(Record(cluster, RUNTIME_KIND, {}, 0, (), "", "", error=unreadable))
            continue
        node_names = {node.name for node in record.nodes}
        by_node = {
            resource["Labels"].get(labels.NODE, ""): resource for resource in cluster_containers.get(cluster, [])
        }
        running = {node for node, container in by_node.items() if container["State"] in UP_STATES}
        paused = frozenset(node for node in node_names & running if by_node[node]["State"] == "paused")
        binaries = {node: _container_binary(container, record) for node, container in by_node.items()}
        empty = frozenset(node_names - members.keys())
        records.append(
            replace(record, running=frozenset(node_names & running), paused=paused, empty=empty, programs=binaries)
        )
    return tuple(records)


def _container_binary(container: Mapping[str, Any], record: Record) -> ServerInfo:
    """Return a container's server. Containers created by earlier versions lack the label, and run the recorded one."""
    labelled = load_binary_info(container["Labels"].get(labels.PROGRAM, ""))
    return replace(labelled or record.program, build=container.get("ImageID", ""))


def _bad_record_error(cluster: str, error: ValueError) -> Conflict:
    selector = f"--filter label={labels.CLUSTER}={cluster}"
    return Conflict(
        f'the record for cluster "{cluster}" cannot be read: {error}',
        code="bad-record",
        hint="use the version of valkey-bootstrap that wrote it; or delete the cluster with its data: "
        f"`docker rm -f $(docker ps -aq {selector}); docker volume rm $(docker volume ls -q {selector}); "
        f"docker network rm $(docker network ls -q {selector})`",
    )


def _group_by_cluster(resources: Sequence[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    groups: dict[str, list[dict[str, Any]]] = {}
    for resource in resources:
        groups.setdefault(resource["Labels"][labels.CLUSTER], []).append(resource)
    return groups


def list_containers(api: APIClient, filters: Mapping[str, str]) -> list[dict[str, Any]]:
    """List the node containers that match a filter. SDK errors are raised unchanged.

    `docker commit` copies a node's labels to an image, and so to any container started from it. Such containers are
    excluded because they are not named after the node.
    """
    containers = api.containers(all=True, filters=filters)
    return list(filter(_has_node_name, containers))


def _has_node_name(container: Mapping[str, Any]) -> bool:
    return f"/{container['Labels'].get(labels.NODE)}" in container["Names"]


def is_cluster_container(container: Mapping[str, Any], cluster: str) -> bool:
    """Return whether an entry of the engine's container list is a node or the infra container of this cluster."""
    if (container["Labels"] or {}).get(labels.CLUSTER) != cluster:
        return False
    return _has_node_name(container) or f"/{infra_name(cluster)}" in container["Names"]


def find_infra(api: APIClient, cluster: str) -> dict[str, Any] | None:
    """Return the infra container's entry in the engine's container list, or None. SDK errors are raised unchanged."""
    return find_container(api, cluster, infra_name(cluster))


def nodes_holding_ports(api: APIClient, cluster: str, nodes: Collection[str]) -> set[str]:
    """Return the nodes whose ports are held by their own containers, or by their infra container.

    A container with a node's labels but a different name is treated as renamed, unless another has the node's name.
    """
    with engine_errors(f"list the containers of {cluster}"):
        labelled = api.containers(all=True, filters={"label": f"{labels.CLUSTER}={cluster}"})
    for entry in labelled:
        if f"/{infra_name(cluster)}" in entry["Names"]:
            return set(nodes) if _holds_ports(entry) else set()
    by_node = {entry["Labels"].get(labels.NODE, ""): entry for entry in sorted(labelled, key=_has_node_name)}
    return {node for node, entry in by_node.items() if _holds_ports(entry)}


def _holds_ports(container: Mapping[str, Any]) -> bool:
    # Without a network, published ports are lost.
    return container["State"] in UP_STATES and bool(container["NetworkSettings"]["Networks"])


def list_taken_ports(api: APIClient, location: EngineLocation) -> dict[int, str]:
    with engine_errors("list containers"):
        return taken_ports(api.containers(), location)


def find_network(api: APIClient, cluster: str) -> dict[str, Any] | None:
    with engine_errors(f"list the network of {cluster}"):
        networks: list[dict[str, Any]] = api.networks(filters={"label": f"{labels.CLUSTER}={cluster}"})
    return networks[0] if networks else None


def find_container(api: APIClient, cluster: str, node: str) -> dict[str, Any] | None:
    """Return the node's entry in the engine's container list, or None. SDK errors are raised unchanged."""
    # For this filter, names begin with a slash in Docker, but not in Podman.
    containers: list[dict[str, Any]] = api.containers(
        all=True, filters={"label": f"{labels.CLUSTER}={cluster}", "name": f"^/?{node}$"}
    )
    return containers[0] if containers else None


def inspect_running(api: APIClient, cluster: str, node: str) -> dict[str, Any] | None:
    """Return the `inspect` data of a node's container, or None if the container is not running."""
    with engine_errors(f"inspect {node}"), suppress(NotFound):
        container = find_container(api, cluster, node)
        if container is not None and container["State"] in UP_STATES:
            return dict(api.inspect_container(container["Id"]))
    return None


def list_servers(api: APIClient, cluster: str) -> dict[str, tuple[Server, int]]:
    """Return the server state and PID of each container in a cluster, by node name."""
    with engine_errors(f"inspect the containers of {cluster}"):
        containers = list_containers(api, {"label": f"{labels.CLUSTER}={cluster}"})
        servers = {entry["Labels"].get(labels.NODE, ""): _inspect_server(api, entry["Id"]) for entry in containers}
    return {node: server for node, server in servers.items() if server is not None}


def find_servers_at(
    api: APIClient, targets: Mapping[str, Address], location: EngineLocation
) -> dict[str, tuple[Server, int]]:
    """Return the server state and PID of the running container behind each address.

    Args:
        targets: the addresses at which this machine reaches the nodes, by node name.
    """
    hosts = addresses.resolve_hosts({address.host for address in targets.values()})
    # If the engine is remote, any non-local address may belong to its host.
    engine_hosts = {
        name for name, entry in hosts.items() if (entry.whose != "elsewhere") == (location in PUBLISHES_LOCALLY)
    }
    servers: dict[str, tuple[Server, int]] = {}
    with engine_errors("list containers"):
        containers = api.containers()
        for name, address in targets.items():
            # The engine lists IP addresses, so `localhost` would not match a port that is published on 127.0.0.1.
            resolved = Address(hosts[address.host].address, address.port) if address.host in hosts else address
            for entry in containers:
                if not is_reachable_at(entry, resolved, on_engine_host=address.host in engine_hosts):
                    continue
                server = _inspect_server(api, entry["Id"])
                if server:
                    servers[name] = server
    return servers


def _inspect_server(api: APIClient, container: str) -> tuple[Server, int] | None:
    """Return a container's server state and PID, or None if the container was removed after it was listed."""
    try:
        inspected = api.inspect_container(container)
    except NotFound:
        return None
    if namespace_owner(inspected):
        inspected["NetworkSettings"] = _shared_network_settings(api, inspected)
    log = read_log(api, container, tail=LOG_LINES) or b""
    return server_from_inspect(inspected, log.decode(errors="replace")), int(inspected["State"]["Pid"])


def _shared_network_settings(api: APIClient, container: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the addresses and ports that a container has through another one. It loses them if that one stops."""
    with suppress(NotFound):
        owner = api.inspect_container(namespace_owner(container))
        if is_in_namespace_of(container, owner):
            return dict(owner["NetworkSettings"])
    return {}


def read_log(api: APIClient, container: str, **options: Any) -> bytes | None:
    """Return the log of a container, or None if the container is gone."""
    try:
        content: bytes = api.logs(container, **options)
    except APIError as error:
        if is_container_gone(error):
            return None
        raise
    return content
