"""Builds the plan for a primary and its replicas, plus Sentinels in ``sentinel`` mode.

A planned server's settings do not include its primary. That is determined at each start, since failovers change it.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from valkey_bootstrap.errors import Problem, SpecError, UsageError
from valkey_bootstrap.planning.addressing import LOOPBACK, Announcement, ports_used, serves
from valkey_bootstrap.planning.announce_strategy import announcement_notes, announcement_warnings, choose_announcement
from valkey_bootstrap.planning.build_common import (
    container_of,
    creations,
    demand_password_for_bind,
    place_in_turn,
    process_addresses,
    reach_container,
    setting_warnings,
    weigh_settings,
)
from valkey_bootstrap.planning.configuration import (
    CONTAINER_SETTINGS,
    REPLICATED_SETTINGS,
    port_settings,
    process_settings,
    server_modules,
)
from valkey_bootstrap.planning.members import new_node
from valkey_bootstrap.planning.modes import DEFAULT_SENTINEL_PORT, SETTINGS_OF_THE_PRIMARY, SETTINGS_OF_THE_SENTINEL
from valkey_bootstrap.planning.plan import Plan, PlannedNode, RetainedChoices
from valkey_bootstrap.planning.ports import DEFAULT_BASE_PORT, choose_plain_block
from valkey_bootstrap.planning.sentinel_exposure import open_sentinel_warnings
from valkey_bootstrap.planning.settings import refuse_unwritable
from valkey_bootstrap.planning.site import ServerInfo, Site
from valkey_bootstrap.planning.spec import ClusterSpec, given_ports, sentinel_name
from valkey_bootstrap.planning.subnets import choose_network
from valkey_bootstrap.planning.text import plural

_SHARED_SETTINGS = "tls-"
"""Server settings with this prefix also apply to the Sentinels."""


def replicated_plan(spec: ClusterSpec, site: Site, kept: RetainedChoices | None) -> Plan:
    """See `build_plan`."""
    spec.check()
    spec = replace(spec, replicas=spec.replicas_each)
    remarks = _Remarks()
    if kept is None:
        _refuse_useless_requests(spec)
        remarks.warnings += weigh_settings(spec)
        kept = _decide(spec, site, remarks)
    if kept.announcement is not None and site.engine is not None:
        remarks.notes += announcement_notes(kept.announcement, spec, site.engine)
    remarks.warnings += open_sentinel_warnings(spec, kept.announcement)

    nodes = tuple(_configured(node, spec, site, kept) for node in _members(spec, site, kept))
    return Plan(
        spec=spec,
        server=site.server,
        runtime=site.runtime,
        nodes=nodes,
        creations=creations(spec, kept.network, nodes),
        arithmetic=_arithmetic(spec),
        placement=(),
        warnings=(*_failover_warnings(spec), *setting_warnings(spec, site), *remarks.warnings),
        notes=tuple(remarks.notes),
        assumptions=site.assumptions,
        network=kept.network,
        announcement=kept.announcement,
        base_port=kept.base_port,
    )


@dataclass(slots=True)
class _Remarks:
    """The notes and warnings collected while planning."""

    notes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)


def _refuse_useless_requests(spec: ClusterSpec) -> None:
    refuse_unwritable(spec.sentinel_settings)
    if spec.sentinel_auth and spec.user is None:
        hint = "add --generate-password or --password-file"
        raise SpecError([Problem("sentinel_auth", "Sentinels ask for the servers' password, but there is none", hint)])


def _decide(spec: ClusterSpec, site: Site, remarks: _Remarks) -> RetainedChoices:
    """Return the choices for a new deployment, including its nodes."""
    announcement = None
    network = None
    if site.engine is None:
        demand_password_for_bind(spec)
    else:
        announcement = choose_announcement(spec, site)
        _refuse_unusable_announcement(spec, announcement)
        network = choose_network(spec.name, spec.nodes + spec.sentinel_count, site.engine.taken_subnets)
        remarks.warnings += announcement_warnings(announcement, spec, site.engine)
    if ports_used(announcement, publish=spec.publish) == "none":
        site = replace(site, taken_ports={}, reserved_ports={})

    own = f'"{spec.name}" itself'
    beside_sentinels = _reserving(site, given_ports(replace(spec, base_port=None)), own)
    servers = choose_plain_block(spec.base_port, spec.nodes, DEFAULT_BASE_PORT, beside_sentinels, "--base-port")
    blocks = [servers]
    if spec.sentinel_count:
        site = _reserving(site, range(servers.base, servers.base + spec.nodes), own)
        wanted = spec.sentinel_port
        if wanted is None and spec.base_port == "auto":
            wanted = "auto"
        blocks.append(choose_plain_block(wanted, spec.sentinel_count, DEFAULT_SENTINEL_PORT, site, "--sentinel-port"))
    remarks.notes += [block.note for block in blocks if block.note]
    remarks.warnings += [block.warning for block in blocks if block.warning]
    nodes = (*_new_servers(spec, site, servers.base), *_new_sentinels(spec, site, blocks[-1].base))
    return RetainedChoices(servers.base, announcement, network, nodes)


def _reserving(site: Site, ports: Iterable[int], holder: str) -> Site:
    return replace(site, reserved_ports={**dict.fromkeys(ports, holder), **site.reserved_ports})


def _refuse_unusable_announcement(spec: ClusterSpec, chosen: Announcement) -> None:
    """Reject loopback announcements: Sentinels in containers must be able to reach the addresses they advertise."""
    if spec.sentinel_count and serves(chosen) == {"host"}:
        raise UsageError(
            f"Sentinels in containers would hand out addresses that this machine cannot reach: {chosen.why}",
            code="announce-impossible",
            hint=f"use --runtime process; or add `{LOOPBACK} myhost.local` to /etc/hosts, and use --announce-host "
            "myhost.local",
        )


def _new_servers(spec: ClusterSpec, site: Site, first_port: int) -> list[PlannedNode]:
    primary, *others = (
        new_node(spec.name, index, first_port + index, place_in_turn(spec, site, index)) for index in range(spec.nodes)
    )
    return [primary, *(replace(node, primary=primary.name) for node in others)]


def _new_sentinels(spec: ClusterSpec, site: Site, first_port: int) -> list[PlannedNode]:
    nodes = []
    for number in range(spec.sentinel_count):
        node = new_node(spec.name, spec.nodes + number, first_port + number, place_in_turn(spec, site, number))
        nodes.append(replace(node, name=sentinel_name(spec.name, number), sentinel=True))
    return nodes


def _members(spec: ClusterSpec, site: Site, kept: RetainedChoices) -> list[PlannedNode]:
    """Return the recorded nodes. Nodes whose records were pruned with their containers are planned as at creation."""
    first_ports = [node.port - (node.index - spec.nodes) for node in kept.nodes if node.sentinel]
    if isinstance(spec.sentinel_port, int):
        first_ports.append(spec.sentinel_port)
    first_sentinel_port = next(iter(first_ports), DEFAULT_SENTINEL_PORT)
    planned = (*_new_servers(spec, site, kept.base_port), *_new_sentinels(spec, site, first_sentinel_port))
    recorded = {node.index: node for node in kept.nodes}
    return [recorded.get(node.index, node) for node in planned]


def _configured(node: PlannedNode, spec: ClusterSpec, site: Site, kept: RetainedChoices) -> PlannedNode:
    container = None
    if kept.announcement is None or kept.network is None:
        addresses = process_addresses(node, spec)
        settings = process_settings(spec, node)
    else:
        reached = reach_container(node, spec, site, kept.announcement, kept.network)
        without_bus = tuple(address for address in reached.published if address.port == node.port)
        container = container_of(node, spec, site, kept.network, replace(reached, published=without_bus))
        addresses = reached.addresses
        settings = {**CONTAINER_SETTINGS}
    node = replace(node, addresses=replace(addresses, bus_port=0), container=container)

    settings |= port_settings(node.port, tls=spec.tls)
    settings.pop("tls-cluster", None)
    settings |= {"protected-mode": "no", "daemonize": "no"}
    if node.sentinel:
        return replace(node, settings=tuple((settings | _sentinel_settings(spec)).items()))
    settings |= _server_settings(node, spec, site.server)
    return replace(node, settings=tuple(settings.items()), modules=server_modules(spec, site.server))


def _server_settings(node: PlannedNode, spec: ClusterSpec, server: ServerInfo) -> dict[str, str]:
    # A primary lists its replicas under these addresses, and Sentinels advertise them to clients.
    announced = node.addresses.handed_out
    settings = {"replica-announce-ip": announced.host, "replica-announce-port": str(announced.port)}
    if node.zone and server.has("availability-zone"):
        settings["availability-zone"] = node.zone
    return {**settings, **REPLICATED_SETTINGS, **spec.settings}


def _sentinel_settings(spec: ClusterSpec) -> dict[str, str]:
    """Return a Sentinel's ordinary server settings. `planning.sentinel_file` handles the Sentinel-specific ones."""
    shared = {key: value for key, value in spec.settings.items() if key.startswith(_SHARED_SETTINGS)}
    own_ones = SETTINGS_OF_THE_PRIMARY | SETTINGS_OF_THE_SENTINEL
    return shared | {key: value for key, value in spec.sentinel_settings.items() if key not in own_ones}


def _arithmetic(spec: ClusterSpec) -> str:
    """Return a summary such as ``6 nodes = 1 primary + 2 replicas + 3 Sentinels``."""
    parts = ["1 primary"]
    if spec.replicas_each:
        parts.append(plural(spec.replicas_each, "replica"))
    if spec.sentinel_count:
        parts.append(plural(spec.sentinel_count, "Sentinel"))
    if len(parts) == 1:
        return "1 plain server"
    return f"{plural(spec.nodes + spec.sentinel_count, 'node')} = {' + '.join(parts)}"


def _failover_warnings(spec: ClusterSpec) -> tuple[str, ...]:
    if spec.sentinel_count and not spec.replicas_each:
        return ("no automatic failover: that needs a replica (use --replicas 2)",)
    return ()
