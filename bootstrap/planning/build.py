"""Builds the plan of a cluster. The same arguments give the same plan, byte for byte."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from valkey_bootstrap.errors import Problem, SpecError
from valkey_bootstrap.planning import slots as slot_math
from valkey_bootstrap.planning.addressing import EVERYWHERE, Address, NodeAddresses, local_addresses, ports_used, reach
from valkey_bootstrap.planning.configuration import server_modules, server_settings
from valkey_bootstrap.planning.layout import FAILOVER_PRIMARIES, failover_needs
from valkey_bootstrap.planning.members import check_members, deal, new_node, with_epochs
from valkey_bootstrap.planning.placement import Place, as_given, describe, place
from valkey_bootstrap.planning.plan import Container, Creation, Kept, Plan, PlannedNode
from valkey_bootstrap.planning.ports import choose_block
from valkey_bootstrap.planning.setting_costs import as_flags, costs_of_start
from valkey_bootstrap.planning.settings import refuse_unwritable
from valkey_bootstrap.planning.site import ServerInfo, Site
from valkey_bootstrap.planning.spec import WARNED_SETTINGS, ClusterSpec, memory_bytes, replica_counts
from valkey_bootstrap.planning.strategy import (
    announcement_notes,
    announcement_warnings,
    choose_announcement,
    demand_password,
)
from valkey_bootstrap.planning.subnets import Network, choose_network
from valkey_bootstrap.planning.text import plural

_SEARCH_ALL = "--use-coordinator"
"""The argument with which the module valkey-search searches the keys of all nodes."""


def build_plan(spec: ClusterSpec, site: Site, *, kept: Kept | None = None) -> Plan:
    """Return the plan for a new cluster, or with `kept` for an existing one that is started or changed.

    For an existing cluster, the counts of `spec` must be those of its nodes.
    """
    if kept is None:
        spec.check()
        setting_warnings = _weigh_settings(spec)
        how_to_grow = "use {flags}"
    else:
        # Only a new cluster needs a block of ports with room for all nodes in a row: an existing one keeps its ports.
        replace(spec, base_port=None).check()
        setting_warnings = ()
        how_to_grow = f"use `valkey-bootstrap scale {spec.name} {{flags}}`"
    spec = replace(spec, replicas=spec.replicas_each)
    decided, notes, warnings = _decide(spec, site, kept)
    members = _members(spec, site, decided)
    check_members(spec.name, members)
    nodes = with_epochs([_configured(node, spec, site, decided) for node in members])
    shards = _shards(nodes)
    return Plan(
        spec=spec,
        server=site.server,
        runtime=site.runtime,
        nodes=nodes,
        creations=_creations(spec, decided.network, nodes),
        arithmetic=_arithmetic(shards),
        placement=describe(shards),
        warnings=(*_failover_warning(shards, how_to_grow), *_warnings(spec, site), *setting_warnings, *warnings),
        notes=notes,
        assumptions=site.assumptions,
        network=decided.network,
        announcement=decided.announcement,
        base_port=decided.base_port,
    )


def plan_members(
    members: Sequence[tuple[NodeAddresses, Place]],
    replicas: int | None,
    server: ServerInfo,
    *,
    name: str = "form",
    shard_of: Sequence[int] = (),
) -> Plan:
    """Return the plan for external servers, which run already: nothing is created, and no setting is decided.

    If their versions differ, `server` is the oldest. `shard_of` has the shard of each member, if the user named them.
    """
    if shard_of:
        replicas = min(map(shard_of.count, set(shard_of))) - 1
    spec = ClusterSpec(name=name, nodes=len(members), replicas=replicas)
    spec.check()
    spec = replace(spec, replicas=spec.replicas_each)
    places = [where for _, where in members]
    placement = as_given(shard_of) if shard_of else place(places, replica_counts(spec))
    chosen = [members[at] for at in placement.order]
    unassigned = [
        PlannedNode(str(addresses.control), index, where.host, where.zone, addresses)
        for index, (addresses, where) in enumerate(chosen)
    ]
    nodes = with_epochs(deal(unassigned, placement))
    shards = _shards(nodes)
    return Plan(
        spec=spec,
        server=server,
        runtime="none",
        nodes=nodes,
        creations=(),
        arithmetic=_arithmetic(shards),
        placement=describe(shards),
        warnings=_failover_warning(shards, "use {nodes} servers"),
    )


class _Decisions(NamedTuple):
    """The decisions that all nodes share, with notes and warnings about them."""

    kept: Kept
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def _decide(spec: ClusterSpec, site: Site, kept: Kept | None) -> _Decisions:
    """Return the decisions that all nodes share. An existing cluster keeps its own."""
    if kept is None:
        return _decide_for_new_cluster(spec, site)
    if site.engine is None:
        return _Decisions(kept)
    announcement = kept.announcement or choose_announcement(spec, site)
    network = kept.network or choose_network(spec.name, spec.nodes, site.engine.taken_subnets)
    notes = announcement_notes(announcement, spec, site.engine)
    return _Decisions(replace(kept, announcement=announcement, network=network), notes)


def _decide_for_new_cluster(spec: ClusterSpec, site: Site) -> _Decisions:
    announcement = None
    network = None
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    if site.engine is not None:
        announcement = choose_announcement(spec, site)
        network = choose_network(spec.name, spec.nodes, site.engine.taken_subnets)
        notes = announcement_notes(announcement, spec, site.engine)
        warnings = announcement_warnings(announcement, spec, site.engine)
    elif spec.bind is not None and not Address(spec.bind, 1).loopback:
        opened_to = "all networks" if spec.bind == EVERYWHERE else f"the network of {spec.bind}"
        demand_password(spec, opened_to)
        if spec.user and not spec.tls:
            remedy = "use --tls, or block them; in a container, do not publish them"
            opened = "other machines can also reach the bus ports, which connect the nodes and have no password"
            warnings = (f"{opened} ({remedy})",)
    block = choose_block(spec, site, ports_used(announcement, publish=spec.publish))
    if block.note:
        notes = (block.note, *notes)
    if block.warning:
        warnings = (block.warning, *warnings)
    warnings += _module_warnings(spec, site.server)
    return _Decisions(Kept(block.base, announcement, network), notes, warnings)


def _members(spec: ClusterSpec, site: Site, decided: Kept) -> list[PlannedNode]:
    nodes = list(decided.nodes)
    if len(nodes) < spec.nodes:
        # Either the cluster is new, or some nodes were pruned away together with their records. Nodes without a record
        # are planned as in a new cluster.
        known = {node.index for node in nodes}
        nodes += [node for node in _new_members(spec, site, decided.base_port) if node.index not in known]
    nodes = [replace(node, slots=slot_math.union(node.slots)) for node in nodes]
    return sorted(nodes, key=lambda node: node.index)


def _new_members(spec: ClusterSpec, site: Site, base: int) -> tuple[PlannedNode, ...]:
    places = [_place_in_turn(spec, site, index) for index in range(spec.nodes)]
    placement = place(places, replica_counts(spec))
    nodes = [new_node(spec.name, index, base + index, places[at]) for index, at in enumerate(placement.order)]
    return deal(nodes, placement)


def _place_in_turn(spec: ClusterSpec, site: Site, index: int) -> Place:
    """Return the place with this index. Hosts and simulated zones are taken in turn."""
    host = site.hosts[index % len(site.hosts)]
    if spec.zones:
        return Place(host.name, spec.zones[index % len(spec.zones)])
    return Place(host.name, host.zone)


def _configured(node: PlannedNode, spec: ClusterSpec, site: Site, decided: Kept) -> PlannedNode:
    modules = server_modules(spec, site.server)
    if decided.announcement is None or decided.network is None:
        announced = node.addresses.announced
        if announced is None and spec.announce_host is not None:
            announced = Address(spec.announce_host, node.port)
        node = replace(node, addresses=local_addresses(node.port, announced), modules=modules, container=None)
        return replace(node, settings=server_settings(spec, site.server, node))
    own = decided.network.address(node.index)
    gateway = decided.network.gateway
    # A command in a container publishes nothing on 127.0.0.1, where it could not connect. Nodes that it created stay as
    # they are, even if the cluster is planned again on the machine itself.
    local = site.engine is not None and site.engine.place != "nested" and node.addresses.host.loopback
    publish = spec.publish and local
    reached = reach(decided.announcement, node.name, node.port, own, gateway, publish=publish, tls=spec.tls)
    container = Container(
        image=site.server.path,
        program=site.server.program,
        network=decided.network.name,
        address=own,
        published=reached.published,
        hosts=reached.hosts,
        volume="" if spec.ephemeral else f"{node.name}-data",
        memory=memory_bytes(spec.memory) if spec.memory else 0,
    )
    node = replace(node, addresses=reached.addresses, modules=modules, container=container)
    return replace(node, settings=server_settings(spec, site.server, node, reached))


def _shards(nodes: Sequence[PlannedNode]) -> list[list[Place]]:
    """Return the places of each shard's nodes, that of its primary first."""
    shards = {node.name: [Place(node.host, node.zone)] for node in nodes if node.primary is None}
    for node in nodes:
        if node.primary is not None:
            shards[node.primary].append(Place(node.host, node.zone))
    return list(shards.values())


def _arithmetic(shards: Sequence[Sequence[Place]]) -> str:
    """Return text such as ``5 nodes = 2 primaries + 2 replicas + 1 extra replica``."""
    nodes = sum(map(len, shards))
    primaries = len(shards)
    even = primaries * (min(map(len, shards)) - 1)
    extra = nodes - primaries - even
    parts = [plural(primaries, "primary", "primaries")]
    if even:
        parts.append(plural(even, "replica"))
    if extra:
        noun = "extra replica" if even else "replica"
        parts.append(plural(extra, noun))
    return f"{plural(nodes, 'node')} = {' + '.join(parts)}"


def _creations(spec: ClusterSpec, network: Network | None, nodes: Sequence[PlannedNode]) -> tuple[Creation, ...]:
    if network is None:
        folder = Creation("folder", spec.name, "configuration, data and logs of the servers")
        return (folder, *(Creation("server", node.name, _server_detail(node)) for node in nodes))
    return (
        Creation("network", network.name, f"{network.subnet}, gateway {network.gateway}"),
        *(
            Creation("volume", node.container.volume, f"data of {node.name}")
            for node in nodes
            if node.container and node.container.volume
        ),
        *(Creation("container", node.name, _server_detail(node)) for node in nodes),
    )


def _server_detail(node: PlannedNode) -> str:
    what = f"slots {slot_math.format_ranges(node.slots)}" if node.slots else "replica"
    return f"{node.addresses.host}, bus {node.addresses.bus_port}, {what}"


def _weigh_settings(spec: ClusterSpec) -> tuple[str, ...]:
    """Return the warnings about the settings of a new cluster. Raises `SpecError` if it could never be ready."""
    refuse_unwritable(spec.settings)
    costs = costs_of_start(spec, spec.settings)
    problems = [Problem("settings", cost.text, cost.hint(as_flags)) for cost in costs if cost.fatal]
    if problems:
        raise SpecError(problems)
    return tuple(cost.with_advice(as_flags) for cost in costs)


def _warnings(spec: ClusterSpec, site: Site) -> tuple[str, ...]:
    warnings = tuple(
        f"{key} {spec.settings[key]} {why}"
        for key, why in WARNED_SETTINGS.items()
        if spec.settings.get(key, "no") not in ("no", "")
    )
    if spec.zones and not site.server.has("availability-zone"):
        warnings += (f"zones only decide where replicas go: {site.server} has no `availability-zone` setting",)
    return warnings


def _module_warnings(spec: ClusterSpec, server: ServerInfo) -> tuple[str, ...]:
    """Return a warning if valkey-search would search only the node that is asked, and not the whole cluster."""
    return tuple(
        f"search commands (FT.*) see only the keys of one node; to search all, add `--module '{path} {_SEARCH_ALL}'`"
        for path, *arguments in server_modules(spec, server)
        if path.endswith("/libsearch.so") and _SEARCH_ALL not in arguments
    )


def _failover_warning(shards: Sequence[Sequence[Place]], how_to_grow: str) -> tuple[str, ...]:
    """Return a warning if there are fewer than 3 primaries: if one fails, no majority is left to elect its replica.

    `how_to_grow` says how to get enough nodes, with ``{nodes}`` and ``{flags}`` for what `failover_needs` returns.
    """
    if len(shards) >= FAILOVER_PRIMARIES:
        return ()
    replicas = [len(shard) - 1 for shard in shards]
    nodes, flags = failover_needs(replicas)
    needed = "3 primaries"
    if not all(replicas):
        needed += " with replicas"
    remedy = how_to_grow.format(nodes=nodes, flags=flags)
    return (f"no automatic failover: that needs {needed} ({remedy})",)
