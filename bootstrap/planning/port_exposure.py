"""Decides whether other machines can reach the ports of containers. Such ports need a password.

A machine on the same network segment can route packets through this one, even to ports on 127.0.0.1. Unless the engine
drops them, containers get a TTL of 1, so that this machine does not forward the replies. Measured with Docker 20.10 to
29.7, and Podman 4.3 and 5.8.
"""

from __future__ import annotations

from ipaddress import ip_address, ip_network

from valkey_bootstrap.planning.addressing import Announcement
from valkey_bootstrap.planning.site import Engine

_FIRST_FILTERING_VERSION = (28, 0, 0)
"""Before this version, Docker lets routed packets through to every published port (moby/moby#45610)."""

_LOSES_FILTER_FROM = (28, 2, 0)
_KEEPS_FILTER_FROM = (28, 3, 3)
"""The versions in between lose their filter when firewalld is reloaded (CVE-2025-54388)."""

_FIRST_FORWARDING_VERSION = (29, 0, 0)
"""Before this version, Docker has a proxy between the ports on a gateway and the containers of other networks."""

GATEWAY_STRATEGIES = ("gateway", "host-name")
"""These publish data and bus ports on a gateway, where no engine filters."""


def is_on_local_network(announcement: Announcement, engine: Engine) -> bool:
    """Return whether ports are bound to an address that other machines reach without a route of their own."""
    if not announcement.address or announcement.address.startswith("127.") or engine.place == "dind":
        return False
    if engine.place != "nested":
        return True
    # This process runs in a container, and the address belongs to its host. Other machines cannot reach the address if
    # it is on one of the engine's networks.
    return not any(ip_address(announcement.address) in ip_network(subnet) for subnet in engine.taken_subnets)


def has_open_gateway(announcement: Announcement, engine: Engine, announce: str) -> bool:
    """Return whether ports on a gateway must keep the usual TTL. `announce` is the field of the specification."""
    if announcement.strategy not in GATEWAY_STRATEGIES or not _forwards_to_gateway(engine):
        return False
    # Podman may also forward between the nodes. In Docker, only a user's choice has to serve other networks.
    return engine.product == "podman" or announcement.strategy == "host-name" or announce != "auto"


def _forwards_to_gateway(engine: Engine) -> bool:
    """Return whether a TTL of 1 also cuts off the containers of other networks from the ports on a gateway."""
    if engine.place not in ("local", "nested"):
        return False
    return engine.product == "podman" or not _is_before(engine, _FIRST_FORWARDING_VERSION)


def blocks_routed_access(announcement: Announcement, engine: Engine, announce: str = "auto") -> bool:
    """Return whether containers get a TTL of 1."""
    # Case 1: the containers are in a virtual machine, behind a rootless engine, or on another machine.
    if engine.place not in ("local", "nested"):
        return False

    # Case 2: the ports are open, and need a password instead.
    if is_on_local_network(announcement, engine) or has_open_gateway(announcement, engine, announce):
        return False

    # Case 3: only the engine's filter makes the TTL unnecessary.
    return announcement.strategy in GATEWAY_STRATEGIES or not _filters_routed_packets(engine)


def serves_only_own_network(announcement: Announcement, engine: Engine, announce: str) -> bool:
    """Return whether the TTL forces containers to join the cluster's network, although the ports are on a gateway."""
    is_forwarded = announcement.strategy == "gateway" and _forwards_to_gateway(engine)
    return is_forwarded and blocks_routed_access(announcement, engine, announce)


def _filters_routed_packets(engine: Engine) -> bool:
    if engine.product == "podman" or _is_before(engine, _FIRST_FILTERING_VERSION):
        return False
    return _is_before(engine, _LOSES_FILTER_FROM) or not _is_before(engine, _KEEPS_FILTER_FROM)


def _is_before(engine: Engine, version: tuple[int, int, int]) -> bool:
    """A development build has no version number, and counts as the newest."""
    return bool(engine.version_numbers) and engine.version_numbers < version
