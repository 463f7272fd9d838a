"""The plan-building steps that all modes share."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.errors import Problem, SpecError
from valkey_bootstrap.planning.addressing import (
    EVERYWHERE,
    Address,
    Announcement,
    NodeAddresses,
    Reachability,
    local_addresses,
    reach,
)
from valkey_bootstrap.planning.announce_strategy import demand_password
from valkey_bootstrap.planning.config_risks import as_flags, costs_of_start
from valkey_bootstrap.planning.field_values import memory_bytes
from valkey_bootstrap.planning.placement import FailureDomain
from valkey_bootstrap.planning.plan import Container, PlannedNode, PlannedResource
from valkey_bootstrap.planning.reserved_settings import warned_settings
from valkey_bootstrap.planning.settings import refuse_unwritable
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.slots import format_ranges
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.subnets import Network


def place_in_turn(spec: ClusterSpec, site: Site, index: int) -> FailureDomain:
    """Return the failure domain for a node index. Hosts and simulated zones are assigned round-robin."""
    host = site.hosts[index % len(site.hosts)]
    if spec.zones:
        return FailureDomain(host.name, spec.zones[index % len(spec.zones)])
    return FailureDomain(host.name, host.zone)


def creations(spec: ClusterSpec, network: Network | None, nodes: Sequence[PlannedNode]) -> tuple[PlannedResource, ...]:
    if network is None:
        folder = PlannedResource("folder", spec.name, "configuration, data and logs of the servers")
        return (folder, *(PlannedResource("server", node.name, _server_detail(node)) for node in nodes))
    return (
        PlannedResource("network", network.name, f"{network.subnet}, gateway {network.gateway}"),
        *(
            PlannedResource("volume", node.container.volume, f"data of {node.name}")
            for node in nodes
            if node.container and node.container.volume
        ),
        *(PlannedResource("container", node.name, _server_detail(node)) for node in nodes),
    )


def _server_detail(node: PlannedNode) -> str:
    if not node.in_cluster_mode:
        return f"{node.addresses.host}, {node.role}"
    what = f"slots {format_ranges(node.slots)}" if node.slots else "replica"
    return f"{node.addresses.host}, bus {node.addresses.bus_port}, {what}"


def weigh_settings(spec: ClusterSpec) -> tuple[str, ...]:
    """Return warnings about the settings of a new cluster. Raises `SpecError` if it could never become ready."""
    refuse_unwritable(spec.settings)
    costs = costs_of_start(spec, spec.settings)
    problems = [Problem("settings", cost.text, cost.hint(as_flags)) for cost in costs if cost.fatal]
    if problems:
        raise SpecError(problems)
    return tuple(cost.with_advice(as_flags) for cost in costs)


def setting_warnings(spec: ClusterSpec, site: Site) -> tuple[str, ...]:
    warnings = tuple(
        f"{key} {spec.settings[key]} {why}"
        for key, why in warned_settings(spec.mode).items()
        if spec.settings.get(key, "no") not in ("no", "")
    )
    if spec.zones and not site.server.has("availability-zone"):
        warnings += (f"zones only decide where replicas go: {site.server} has no `availability-zone` setting",)
    return warnings


def demand_password_for_bind(spec: ClusterSpec) -> bool:
    """Return whether other machines can reach local processes. If so, raise `UsageError` as `require_password` does."""
    if spec.bind is None or Address(spec.bind, 1).loopback:
        return False
    demand_password(spec, "all networks" if spec.bind == EVERYWHERE else f"the network of {spec.bind}")
    return True


def process_addresses(node: PlannedNode, spec: ClusterSpec) -> NodeAddresses:
    announced = node.addresses.announced
    if announced is None and spec.announce_host is not None:
        announced = Address(spec.announce_host, node.port)
    return local_addresses(node.port, announced)


def reach_container(
    node: PlannedNode, spec: ClusterSpec, site: Site, chosen: Announcement, network: Network
) -> Reachability:
    # When this tool runs in a container, it publishes nothing on 127.0.0.1, where it could not connect. Nodes created
    # that way stay unchanged, even if the cluster is later planned again on the host.
    local = site.engine is not None and site.engine.place != "nested" and node.addresses.host.loopback
    publish = spec.publish and local
    own = network.address(node.index)
    return reach(chosen, node.name, node.port, own, network.gateway, publish=publish, tls=spec.tls)


def container_of(
    node: PlannedNode, spec: ClusterSpec, site: Site, network: Network, reached: Reachability
) -> Container:
    return Container(
        image=site.server.path,
        program=site.server.program,
        network=network.name,
        address=network.address(node.index),
        published=reached.published,
        hosts=reached.hosts,
        volume="" if spec.ephemeral else f"{node.name}-data",
        memory=memory_bytes(spec.memory) if spec.memory else 0,
    )
