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

from valkey_bootstrap.errors import Conflict, RuntimeUnavailable
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.site import Engine, EngineLocation, Host, ServerInfo, Site
from valkey_bootstrap.runtimes import addresses, listening
from valkey_bootstrap.runtimes.base import LOG_LINES, Record
from valkey_bootstrap.runtimes.engine import labels
from valkey_bootstrap.runtimes.engine.connection import endpoint, machine_of
from valkey_bootstrap.runtimes.engine.facts import (
    OPENS_PORTS_HERE,
    find_place,
    is_docker_desktop,
    leads_to,
    server_of,
    subnets,
    taken_ports,
)
from valkey_bootstrap.runtimes.engine.failures import engine_errors, gone
from valkey_bootstrap.runtimes.engine.images import Images
from valkey_bootstrap.runtimes.records import load_program, reserved_ports
from valkey_bootstrap.runtimes.servers import Server

KIND = "docker"
"""The name of this kind of runtime."""

UP = frozenset({"running", "paused"})
"""The container states in which the server process exists."""


def engine_version(api: APIClient) -> str:
    with engine_errors("report its version"):
        return str(api.version()["Version"])


def engine_id(api: APIClient) -> str:
    """Return a short engine id that is safe to use in a file name."""
    with engine_errors("report its id"):
        info = api.info()
    found = str(info.get("ID") or "unknown")
    if "BuildahVersion" in info:
        # This is Podman, which generates a new id for every response.
        found = sha256(f"{info['Name']} {info['DockerRootDir']}".encode()).hexdigest()
    return "engine-" + re.sub(r"\W", "", found)[:12].lower()


def locate(api: APIClient) -> EngineLocation:
    with engine_errors("report where it runs"):
        return find_place(api.info(), api.containers(all=True))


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
    place = find_place(info, containers)
    if place == "nested" and is_docker_desktop(info):
        # Docker Desktop publishes ports only on the host, outside the virtual machine in which all containers run.
        raise RuntimeUnavailable(
            "inside a container of Docker Desktop, this command cannot connect to the servers that it would start",
            code="inside-desktop",
            hint="run it on the machine itself, or use --runtime process",
        )
    machine = machine_of(endpoint())
    server, assumptions = images.server(image, recorded.build if recorded else "")
    modules = recorded.modules if recorded else images.modules(server)
    return Site(
        runtime=KIND,
        hosts=(Host(info.get("Name") or machine),),
        server=replace(server, modules=modules),
        taken_ports=taken_ports(containers, place),
        reserved_ports=reserved_ports(list_records(api)),
        ephemeral_ports=listening.ephemeral_ports(),
        seed=secrets.randbelow(2**32),
        assumptions=assumptions,
        engine=_describe_engine(place, version, machine, subnets(networks)),
        names=addresses.resolve({*names, machine}),
    )


def _describe_engine(place: EngineLocation, version: str, machine: str, used_subnets: set[str]) -> Engine:
    room_for_neighbours = 0
    if place == "local":
        used_subnets = used_subnets.union(addresses.routed_subnets())
        room_for_neighbours = addresses.room_for_neighbours()
    return Engine(place, version, machine, tuple(sorted(used_subnets)), room_for_neighbours)


def list_records(api: APIClient, name: str | None = None) -> tuple[Record, ...]:
    """Return the records of all clusters, or of the cluster with this name."""
    wanted = {"label": labels.CLUSTER}
    if name is not None:
        wanted = {"label": f"{labels.CLUSTER}={name}"}
    with engine_errors("list clusters"):
        networks = api.networks(filters=wanted)
        containers = list_containers(api, wanted)
        volumes = api.volumes(filters=wanted).get("Volumes") or []
    of_network = {each["Labels"][labels.CLUSTER]: each["Labels"] for each in networks}
    renewals = _by_cluster([each for each in volumes if labels.GENERATION in each["Labels"]])
    volumes = [each for each in volumes if labels.GENERATION not in each["Labels"]]
    of_containers = _by_cluster(containers)
    # Volumes are included: a cluster still exists, with its data, if its containers and its network were pruned.
    of_nodes = _by_cluster([*volumes, *containers])
    records = []
    for cluster in sorted({*of_network, *renewals, *of_nodes}):
        members = {each["Labels"].get(labels.NODE, ""): each["Labels"] for each in of_nodes.get(cluster, [])}
        try:
            record = labels.read_record(
                of_network.get(cluster),
                list(members.values()),
                runtime=KIND,
                renewals=[each["Labels"] for each in renewals.get(cluster, [])],
            )
        except ValueError as error:
            unreadable = _unreadable(cluster, error)
            if name is not None:
                raise unreadable from error
            records.append(Record(cluster, KIND, {}, 0, (), "", "", error=unreadable))
            continue
        known = {node.name for node in record.nodes}
        by_node = {each["Labels"].get(labels.NODE, ""): each for each in of_containers.get(cluster, [])}
        running = {node for node, container in by_node.items() if container["State"] in UP}
        programs = {node: _program(container, record) for node, container in by_node.items()}
        empty = frozenset(known - members.keys())
        records.append(replace(record, running=frozenset(known & running), empty=empty, programs=programs))
    return tuple(records)


def _program(container: Mapping[str, Any], record: Record) -> ServerInfo:
    """Return a container's server. Containers created by earlier versions lack the label, and run the recorded one."""
    noted = load_program(container["Labels"].get(labels.PROGRAM, ""))
    return replace(noted or record.program, build=container.get("ImageID", ""))


def _unreadable(cluster: str, error: ValueError) -> Conflict:
    chosen = f"--filter label={labels.CLUSTER}={cluster}"
    return Conflict(
        f'the record of the cluster "{cluster}" cannot be read: {error}',
        code="bad-record",
        hint="use the version of valkey-bootstrap that wrote it; or delete the cluster with its data: "
        f"`docker rm -f $(docker ps -aq {chosen}); docker volume rm $(docker volume ls -q {chosen}); "
        f"docker network rm $(docker network ls -q {chosen})`",
    )


def _by_cluster(objects: Sequence[dict[str, Any]]) -> dict[str, list[dict[str, Any]]]:
    found: dict[str, list[dict[str, Any]]] = {}
    for each in objects:
        found.setdefault(each["Labels"][labels.CLUSTER], []).append(each)
    return found


def list_containers(api: APIClient, wanted: Mapping[str, str]) -> list[dict[str, Any]]:
    """List the node containers that match a filter. SDK errors are raised unchanged.

    `docker commit` copies a node's labels to an image, and so to any container started from it. Such containers are
    excluded because they are not named after the node.
    """
    found = api.containers(all=True, filters=wanted)
    return list(filter(_has_node_name, found))


def _has_node_name(container: Mapping[str, Any]) -> bool:
    return f"/{container['Labels'].get(labels.NODE)}" in container["Names"]


def connected_nodes(api: APIClient, cluster: str) -> set[str]:
    """Return the nodes whose containers are running and on a network. Without one, published ports are lost.

    A container with a node's labels but a different name is treated as renamed, unless another has the node's name.
    """
    with engine_errors(f"list the containers of {cluster}"):
        labelled = api.containers(all=True, filters={"label": f"{labels.CLUSTER}={cluster}"})
    by_node = {each["Labels"].get(labels.NODE, ""): each for each in sorted(labelled, key=_has_node_name)}
    return {node for node, each in by_node.items() if each["State"] in UP and each["NetworkSettings"]["Networks"]}


def list_taken_ports(api: APIClient, place: EngineLocation) -> dict[int, str]:
    with engine_errors("list containers"):
        return taken_ports(api.containers(), place)


def find_network(api: APIClient, cluster: str) -> dict[str, Any] | None:
    with engine_errors(f"list the network of {cluster}"):
        found: list[dict[str, Any]] = api.networks(filters={"label": f"{labels.CLUSTER}={cluster}"})
    return found[0] if found else None


def find_container(api: APIClient, cluster: str, node: str) -> dict[str, Any] | None:
    """Return the node's entry in the engine's container list, or None. SDK errors are raised unchanged."""
    # For this filter, names begin with a slash in Docker, but not in Podman.
    found: list[dict[str, Any]] = api.containers(
        all=True, filters={"label": f"{labels.CLUSTER}={cluster}", "name": f"^/?{node}$"}
    )
    return found[0] if found else None


def inspect_running(api: APIClient, cluster: str, node: str) -> dict[str, Any] | None:
    """Return the `inspect` data of a node's container, or None if the container is not running."""
    with engine_errors(f"inspect {node}"), suppress(NotFound):
        found = find_container(api, cluster, node)
        if found is not None and found["State"] in UP:
            return dict(api.inspect_container(found["Id"]))
    return None


def list_servers(api: APIClient, cluster: str) -> dict[str, tuple[Server, int]]:
    """Return the server state and PID of each container in a cluster, by node name."""
    with engine_errors(f"inspect the containers of {cluster}"):
        listed = list_containers(api, {"label": f"{labels.CLUSTER}={cluster}"})
        found = {each["Labels"].get(labels.NODE, ""): _server_in(api, each["Id"]) for each in listed}
    return {node: server for node, server in found.items() if server is not None}


def servers_at(api: APIClient, wanted: Mapping[str, Address], place: EngineLocation) -> dict[str, tuple[Server, int]]:
    """Return the server state and PID of the running container behind each address.

    Args:
        targets: the addresses at which this machine reaches the nodes, by node name.
    """
    hosts = addresses.resolve({address.host for address in wanted.values()})
    # If the engine is remote, any non-local address may belong to its host.
    own = {name for name, each in hosts.items() if (each.whose != "elsewhere") == (place in OPENS_PORTS_HERE)}
    found: dict[str, tuple[Server, int]] = {}
    with engine_errors("list containers"):
        listed = api.containers()
        for name, address in wanted.items():
            for each in listed:
                if not leads_to(each, address, here=address.host in own):
                    continue
                server = _server_in(api, each["Id"])
                if server:
                    found[name] = server
    return found


def _server_in(api: APIClient, container: str) -> tuple[Server, int] | None:
    """Return a container's server state and PID, or None if the container was removed after it was listed."""
    try:
        inspected = api.inspect_container(container)
    except NotFound:
        return None
    log = read_log(api, container, tail=LOG_LINES) or b""
    return server_of(inspected, log.decode(errors="replace")), int(inspected["State"]["Pid"])


def read_log(api: APIClient, container: str, **wanted: Any) -> bytes | None:
    """Return the log of a container, or None if the container is gone."""
    try:
        content: bytes = api.logs(container, **wanted)
    except APIError as error:
        if gone(error):
            return None
        raise
    return content
