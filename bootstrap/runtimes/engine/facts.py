"""Determines where the container engine runs, and which ports and subnets are in use there."""

from __future__ import annotations

import ipaddress
import re
import socket
import sys
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from valkey_bootstrap.planning.addressing import LOOPBACK, Address
from valkey_bootstrap.planning.site import EngineLocation
from valkey_bootstrap.runtimes import listening
from valkey_bootstrap.runtimes.engine import labels
from valkey_bootstrap.runtimes.engine.connection import endpoint, machine_of
from valkey_bootstrap.runtimes.servers import Server, ServerState

_SHORT_ID_DIGITS = 12
_CONTAINER_NAME = re.compile("[0-9a-f]{12}")
"""The default host name of a container: the first 12 digits of its id."""


_CONTAINED = ("/.dockerenv", "/run/.containerenv")
"""Files that Docker and Podman create in every container."""
_MOUNTS = Path("/proc/self/mountinfo")
_OWN_FILE = re.compile(r"containers/([0-9a-f]{64})/\S+ /etc/(?:hostname|hosts|resolv\.conf) ")
"""Matches a container's id in its mount table: the engine keeps these files in a directory named after the id."""

OPENS_PORTS_HERE: frozenset[EngineLocation] = frozenset({"local", "rootless", "desktop"})
"""The engine locations for which published ports are opened on this machine."""


def is_docker_desktop(info: Mapping[str, Any]) -> bool:
    return "Docker Desktop" in str(info.get("OperatingSystem"))


def engine_place(
    host: str, info: Mapping[str, Any], containers: Collection[str], *, machine: str, system: str, container: str
) -> EngineLocation:
    """Return where an engine runs relative to this process. `planning.site.Engine` describes the locations.

    Args:
        host: the engine's address, for example ``unix:///var/run/docker.sock``.
        info: the result of ``docker info``.
        containers: the ids of the engine's containers that do not use the host network.
        system: the platform of this process, as in `sys.platform`.
        container: the id or id prefix of the container that this process runs in, or "" if there is none.
    """
    nested = bool(container) and any(each.startswith(container) for each in containers)
    # Check for Docker Desktop first: even with a TCP address, it publishes ports on this machine.
    if is_docker_desktop(info):
        return "nested" if nested else "desktop"
    name = str(info.get("Name"))
    if not host.startswith(("unix://", "npipe://", "/")) and name != machine:
        both_contained = container and _CONTAINER_NAME.fullmatch(name)
        if not both_contained or machine_of(host) not in ("localhost", LOOPBACK):
            return "dind" if both_contained else "remote"
        # The engine's container and this one share a network. So this process reaches the networks that the engine
        # creates, as it would on any Linux machine.
    if system != "linux":
        return "desktop"
    if nested:
        return "nested"
    if any("rootless" in option for option in info.get("SecurityOptions") or ()):
        return "rootless"
    return "local"


def find_place(info: Mapping[str, Any], containers: Sequence[Mapping[str, Any]]) -> EngineLocation:
    """Detect where the engine runs relative to this process.

    Args:
        containers: the engine's containers. A container on the host network can reach everything that the host can, so
            a process in it is not `nested`.
    """
    own_network = [each["Id"] for each in containers if (each.get("HostConfig") or {}).get("NetworkMode") != "host"]
    machine = socket.gethostname()
    container = ""
    if any(Path(each).exists() for each in _CONTAINED):
        container = own_container(_MOUNTS.read_text(), machine)
    return engine_place(endpoint(), info, own_network, machine=machine, system=sys.platform, container=container)


def own_container(mounts: str, machine: str) -> str:
    """Return the id of this process's container, or else the host name, which is a prefix of the id by default."""
    found = _OWN_FILE.search(mounts)
    return found[1] if found else machine


def taken_ports(containers: Sequence[Mapping[str, Any]], place: EngineLocation) -> dict[int, str]:
    """Return the TCP ports in use on the engine's host, with a description of each holder.

    Args:
        location: where the engine runs. If it publishes ports on this machine, ports of local processes are included.
    """
    taken: dict[int, str] = {}
    if place in OPENS_PORTS_HERE:
        taken = listening.taken_ports()
    for each in containers:
        holder = _holder_name(each)
        ports = [port for port in each["Ports"] or () if port.get("Type", "tcp") == "tcp"]
        taken |= {int(port["PublicPort"]): holder for port in ports if port.get("PublicPort")}
    return taken


def _holder_name(container: Mapping[str, Any]) -> str:
    cluster = container["Labels"].get(labels.CLUSTER)
    if cluster:
        return f'the cluster "{cluster}"'
    return f"the container {container['Names'][0].lstrip('/')}"


def subnets(networks: Sequence[Mapping[str, Any]]) -> set[str]:
    configs = [config for each in networks for config in each["IPAM"]["Config"] or ()]
    # Engines before version 25 accept a subnet with host bits set, and report it unchanged.
    return {str(ipaddress.ip_network(each["Subnet"], strict=False)) for each in configs if each.get("Subnet")}


def server_of(inspected: Mapping[str, Any], log: str) -> Server:
    """Build a server's state from its container's `inspect` data and its log."""
    settings = inspected["NetworkSettings"]
    bindings = {int(port.partition("/")[0]): places for port, places in (settings.get("Ports") or {}).items()}
    return Server(
        state=_server_state(inspected),
        detail=_server_detail(inspected),
        container=inspected["Name"].lstrip("/"),
        addresses=tuple(each["IPAddress"] for each in settings["Networks"].values() if each.get("IPAddress")),
        published={
            port: tuple(Address(place["HostIp"], int(place["HostPort"])) for place in places or ())
            for port, places in bindings.items()
        },
        log=log,
        memory=inspected["HostConfig"].get("Memory") or 0,
    )


def _server_state(inspected: Mapping[str, Any]) -> ServerState:
    if inspected["State"].get("Paused"):
        return "paused"
    if inspected["State"].get("Running"):
        return "running"
    return "stopped"


def _server_detail(inspected: Mapping[str, Any]) -> str:
    if _server_state(inspected) != "stopped":
        return f"container {inspected['Id'][:_SHORT_ID_DIGITS]}"
    if inspected["State"].get("OOMKilled"):
        return "ran out of memory"
    return f"exited with {inspected['State'].get('ExitCode')}"


def leads_to(listed: Mapping[str, Any], address: Address, *, here: bool) -> bool:
    """Return whether an address is a container's own address or one of its published ports.

    Args:
        container: an entry of the engine's container list.
        on_engine_host: whether the address belongs to the engine's host, so that ports published on ``0.0.0.0`` match.
    """
    networks = (listed.get("NetworkSettings") or {}).get("Networks") or {}
    if address.host in {each.get("IPAddress") for each in networks.values()}:
        return True
    published = [address.host]
    if here:
        published.append("0.0.0.0")  # noqa: S104
    return any(port.get("PublicPort") == address.port and port.get("IP") in published for port in listed["Ports"] or ())
