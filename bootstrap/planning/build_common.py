"""The plan-building steps that all modes share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from valkey_bootstrap.errors import Problem, SpecError
from valkey_bootstrap.planning.addressing import (
    ALL_INTERFACES,
    LOOPBACK,
    Address,
    Reachability,
    apply_strategy,
    local_addresses,
)
from valkey_bootstrap.planning.announce_strategy import (
    announcement_notes,
    announcement_warnings,
    choose_announcement,
    open_gateway_warnings,
    require_password,
)
from valkey_bootstrap.planning.config_risks import find_startup_risks, format_set_flags
from valkey_bootstrap.planning.failure_domains import FailureDomain
from valkey_bootstrap.planning.field_values import memory_bytes
from valkey_bootstrap.planning.plan import Container, Plan, PlannedNode, PlannedResource, RetainedChoices
from valkey_bootstrap.planning.port_exposure import blocks_routed_access
from valkey_bootstrap.planning.renamed_commands import RENAME_SETTING, recorded_command_problems
from valkey_bootstrap.planning.reserved_settings import CLIENT_AUTH_SETTING, warned_settings
from valkey_bootstrap.planning.server_config import (
    binds_beyond_loopback,
    client_auth,
    has_shared_socket_path,
    keeps_bus_on_loopback,
)
from valkey_bootstrap.planning.settings import require_utf8_values
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.slots import format_ranges
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.spec_fields import node_name
from valkey_bootstrap.planning.subnets import Network, choose_network

_INFRA_INDEX = 0
"""An infra container has the fixed address of the node with this index."""


def draft_plan(spec: ClusterSpec, site: Site, retained: RetainedChoices | None) -> Plan:
    """Return a plan with its network and announcement, to be completed by its mode. It has only the recorded nodes."""
    choices = retained or RetainedChoices(base_port=0)
    announcement = choices.announcement
    network = choices.network
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    if engine := site.engine:
        announcement = announcement or choose_announcement(spec, site)
        containers = spec.nodes + spec.sentinel_count
        network = network or choose_network(spec.name, containers, engine.taken_subnets, networks=engine.networks)
        notes = announcement_notes(announcement, spec, engine)
        find_warnings = open_gateway_warnings if retained else announcement_warnings
        warnings = find_warnings(announcement, spec, engine)
    elif retained is None and binds_beyond_loopback(spec):
        require_password(spec, "all networks" if spec.bind == ALL_INTERFACES else f"the network of {spec.bind}")
    return Plan(
        spec=replace(spec, replicas=spec.replicas_each),
        server=site.server,
        runtime=site.runtime,
        nodes=choices.nodes,
        warnings=warnings,
        notes=notes,
        assumptions=site.assumptions,
        network=network,
        announcement=announcement,
        base_port=choices.base_port,
    )


def domain_for_index(spec: ClusterSpec, site: Site, index: int) -> FailureDomain:
    """Return the failure domain for a node index. Hosts and simulated zones are assigned round-robin."""
    host = site.hosts[index % len(site.hosts)]
    if spec.zones:
        return FailureDomain(host.name, spec.zones[index % len(spec.zones)])
    return FailureDomain(host.name, host.zone)


def plan_resources(
    spec: ClusterSpec, network: Network | None, nodes: Sequence[PlannedNode]
) -> tuple[PlannedResource, ...]:
    if network is None:
        directory = PlannedResource("folder", spec.name, "server configuration, data and logs")
        return (directory, *(PlannedResource("server", node.name, _server_detail(node)) for node in nodes))
    infra_names = {node.container.infra.name for node in nodes if node.container and node.container.infra}
    return (
        PlannedResource("network", network.name, f"{network.subnet}, gateway {network.gateway}"),
        *(
            PlannedResource("volume", node.container.volume, f"data for {node.name}")
            for node in nodes
            if node.container and node.container.volume
        ),
        *(PlannedResource("container", name, "network namespace and ports of all nodes") for name in infra_names),
        *(PlannedResource("container", node.name, _server_detail(node)) for node in nodes),
    )


def _server_detail(node: PlannedNode) -> str:
    if not node.in_cluster_mode:
        return f"{node.addresses.host}, {node.role}"
    role = f"slots {format_ranges(node.slots)}" if node.slots else "replica"
    return f"{node.addresses.host}, bus {node.addresses.bus_port}, {role}"


def check_initial_settings(spec: ClusterSpec) -> tuple[str, ...]:
    """Return warnings about the settings of a new cluster. Raises `SpecError` if it could never become ready."""
    require_utf8_values(spec.settings)
    risks = find_startup_risks(spec, spec.settings)
    problems = [Problem("settings", risk.message, risk.hint(format_set_flags)) for risk in risks if risk.fatal]
    problems += _client_auth_problems(spec)
    problems += recorded_command_problems(spec.settings.get(RENAME_SETTING, ""))
    if problems:
        raise SpecError(problems)
    return tuple(risk.as_warning(format_set_flags) for risk in risks)


def _client_auth_problems(spec: ClusterSpec) -> Iterator[Problem]:
    value = client_auth(spec.settings)
    if value not in ("yes", "optional", "no"):
        yield Problem("settings", f"{CLIENT_AUTH_SETTING} cannot be {value!r}", "use yes, optional or no")
    elif value != "no" and not spec.tls:
        yield Problem("settings", f"{CLIENT_AUTH_SETTING} needs TLS", "add --tls")


def shared_socket_warnings(spec: ClusterSpec, settings: Mapping[str, str], *, local: bool) -> tuple[str, ...]:
    if local and spec.nodes > 1 and has_shared_socket_path(settings):
        return (f"only {node_name(spec.name, 0)} listens on that socket, even if it becomes a replica",)
    return ()


def setting_warnings(spec: ClusterSpec, site: Site) -> tuple[str, ...]:
    warnings = tuple(
        f"{key} {spec.settings[key]} {reason}"
        for key, reason in warned_settings(spec.mode).items()
        if spec.settings.get(key, "no") not in ("no", "")
    )
    warnings += shared_socket_warnings(spec, spec.settings, local=site.runtime != "docker")
    if spec.zones and not site.server.has("availability-zone"):
        warnings += (f"zones only affect replica placement: {site.server} has no `availability-zone` setting",)
    return warnings


def open_bus_warnings(spec: ClusterSpec) -> tuple[str, ...]:
    if not (spec.insecure and keeps_bus_on_loopback(replace(spec, insecure=False))):
        return ()
    return ("--insecure also opens the bus ports, through which any server can join without the password",)


def with_default_announce_host(spec: ClusterSpec) -> ClusterSpec:
    """Let the only node of a cluster announce the address that it is bound to, instead of an empty host."""
    is_alone = spec.discovery.cluster_mode and spec.nodes == 1
    if is_alone and spec.announce_host is None and spec.bind not in (None, LOOPBACK, ALL_INTERFACES):
        return replace(spec, announce_host=spec.bind)
    return spec


def bind_warnings(spec: ClusterSpec) -> tuple[str, ...]:
    """Return a warning if local processes accept remote clients, but announce no address that these can use."""
    if not binds_beyond_loopback(spec) or spec.announce_host is not None or spec.mode == "standalone":
        return ()
    # The image binds all interfaces, and is configured with environment variables.
    host = "--announce-host NAME; in the image, VALKEY_BOOTSTRAP_ANNOUNCE_HOST"
    if spec.bind != ALL_INTERFACES:
        host = f"--announce-host {spec.bind}"
    if spec.discovery.cluster_mode and spec.nodes == 1:
        # Clients such as redis-py replace an empty host by the one that they connected to, which works from anywhere.
        problem = "the only node announces an empty host, which some clients, such as ioredis, cannot use"
    else:
        problem = f"clients on other machines or in other containers are redirected to {LOOPBACK}"
    return (f"{problem} (for them, create it with {host})",)


def locate_node(node: PlannedNode, draft: Plan, site: Site) -> tuple[PlannedNode, Reachability | None]:
    """Return the node with its addresses and its container, and how that is reached: None for a local process."""
    spec, announcement, network = draft.spec, draft.announcement, draft.network
    if announcement is None or network is None:
        announced = node.addresses.announced
        if announced is None and spec.announce_host is not None:
            announced = Address(spec.announce_host, node.port)
        return replace(node, addresses=local_addresses(node.port, announced), container=None), None

    # When this tool runs in a container, it publishes nothing on 127.0.0.1, where it could not connect. Nodes created
    # that way stay unchanged, even if the cluster is later planned again on the host.
    local = site.engine is not None and site.engine.place != "nested" and node.addresses.host.loopback
    ip = network.address(_INFRA_INDEX if announcement.shared_namespace else node.index)
    reachability = apply_strategy(
        announcement, node.name, node.port, ip, network.gateway, publish=spec.publish and local, tls=spec.tls
    )
    container = Container(
        image=site.server.path,
        program=site.server.program,
        network=network.name,
        address=ip,
        published=reachability.published,
        hosts=reachability.hosts,
        volume="" if spec.ephemeral else f"{node.name}-data",
        memory=memory_bytes(spec.memory) if spec.memory else 0,
        ttl=1 if site.engine and blocks_routed_access(announcement, site.engine, spec.announce) else 0,
    )
    return replace(node, addresses=reachability.addresses, container=container), reachability
