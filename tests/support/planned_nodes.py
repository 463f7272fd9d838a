"""Makes planned nodes, and compares those of different plans."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from valkey_bootstrap.planning.failure_domains import FailureDomain
from valkey_bootstrap.planning.members import new_node
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.planning.site import Engine, Host, ServerInfo, Site
from valkey_bootstrap.planning.slots import SlotRange
from valkey_bootstrap.planning.spec import DEFAULT_IMAGE, ClusterSpec

PROCESSES = ClusterSpec(runtime="process")
LINUX = Site("docker", (Host("vm"),), ServerInfo("valkey", (9, 1, 0), DEFAULT_IMAGE), engine=Engine("local", "28.0.0"))
"""A Linux machine with a container engine."""


def member(
    index: int,
    port: int,
    host: str,
    zone: str = "",
    primary: str | None = None,
    slots: tuple[SlotRange, ...] = (),
    *,
    cluster: str = "valkey",
) -> PlannedNode:
    """A node with a role, before `build_plan` decides the rest."""
    return replace(new_node(cluster, index, port, FailureDomain(host, zone)), primary=primary, slots=slots)


def identity_of_nodes(nodes: Iterable[PlannedNode]) -> list[tuple[Any, ...]]:
    """Return each node's fields that are the same in all plans of a cluster."""
    return [(n.name, n.index, n.port, n.host, n.zone, n.primary, n.slots, n.addresses.outward) for n in nodes]
