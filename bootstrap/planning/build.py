"""Builds the plan of a cluster. The same arguments give the same plan, byte for byte."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from valkey_bootstrap.planning import slots as slot_math
from valkey_bootstrap.planning.addressing import LOOPBACK, NodeAddresses, ports_used
from valkey_bootstrap.planning.announce_strategy import (
    announcement_notes,
    announcement_warnings,
    choose_announcement,
    open_gateway_warnings,
)
from valkey_bootstrap.planning.build_common import (
    bind_warnings,
    check_initial_settings,
    container_reachability,
    domain_for_index,
    open_bus_warnings,
    plan_container,
    plan_resources,
    process_addresses,
    require_password_for_bind,
    setting_warnings,
    with_default_announce_host,
)
from valkey_bootstrap.planning.build_replication import build_replication_plan
from valkey_bootstrap.planning.failure_domains import (
    FailureDomain,
    ShardDomains,
    describe_placement,
    outages_to_warn_about,
)
from valkey_bootstrap.planning.layout import FAILOVER_PRIMARIES, failover_requirements
from valkey_bootstrap.planning.members import assign_slots_and_replicas, check_members, new_node, with_epochs
from valkey_bootstrap.planning.placement import explicit_placement, place_nodes
from valkey_bootstrap.planning.plan import Plan, PlannedNode, RetainedChoices
from valkey_bootstrap.planning.ports import PortBlock, choose_block
from valkey_bootstrap.planning.server_config import keeps_bus_on_loopback, server_modules, server_settings
from valkey_bootstrap.planning.site import ServerInfo, Site
from valkey_bootstrap.planning.spec import ClusterSpec, replica_counts
from valkey_bootstrap.planning.subnets import choose_network
from valkey_bootstrap.python_hints import flags_to_arguments
from valkey_bootstrap.text import plural

_COORDINATOR = "--use-coordinator"
"""The module argument that makes valkey-search query all nodes."""


def build_plan(spec: ClusterSpec, site: Site, *, retained: RetainedChoices | None = None) -> Plan:
    """Return the plan for a new cluster or, with `retained`, for an existing one that is being started or changed.

    For an existing cluster, the counts in `spec` must match its nodes.
    """
    build = _build_cluster_plan if spec.discovery.cluster_mode else build_replication_plan
    return _with_python_warnings(build(spec, site, retained))


def _with_python_warnings(plan: Plan) -> Plan:
    """Translate the flags in the warnings, as in the hint of an error."""
    translated = tuple(map(flags_to_arguments, plan.warnings))
    return replace(plan, warnings=translated, cli_texts=dict(zip(translated, plan.warnings, strict=True)))


def _build_cluster_plan(spec: ClusterSpec, site: Site, retained: RetainedChoices | None) -> Plan:
    if retained is None:
        spec.check()
        spec = with_default_announce_host(spec)
        risks = check_initial_settings(spec)
    else:
        # Only a new cluster needs a contiguous port block for all nodes: an existing one keeps its ports.
        replace(spec, base_port=None).check()
        risks = ()
    spec = replace(spec, replicas=spec.replicas_each)
    choices, notes, warnings, port_blocks = _make_choices(spec, site, retained)
    members = _plan_nodes(spec, site, choices)
    check_members(spec.name, members)
    nodes = with_epochs([_configure_node(node, spec, site, choices) for node in members])
    shards = _shard_domains(nodes)
    serving = _with_slots(shards, nodes)
    return Plan(
        spec=spec,
        server=site.server,
        runtime=site.runtime,
        nodes=nodes,
        creations=plan_resources(spec, choices.network, nodes),
        arithmetic=_describe_node_counts(shards),
        placement=describe_placement(serving),
        warnings=(
            *_failover_warning(shards, spec.replicas_each, existing=spec.name if retained else ""),
            *_outage_warnings(serving),
            *setting_warnings(spec, site),
            *risks,
            *warnings,
        ),
        notes=notes,
        assumptions=site.assumptions,
        network=choices.network,
        announcement=choices.announcement,
        base_port=choices.base_port,
        port_blocks=port_blocks,
    )


def build_external_plan(
    members: Sequence[tuple[NodeAddresses, FailureDomain]],
    replicas: int | None,
    server: ServerInfo,
    *,
    name: str = "form",
    shard_of: Sequence[int] = (),
) -> Plan:
    """Return the plan for external servers that are already running. It has no resources to create and no settings.

    If their versions differ, `server` is the oldest. `shard_of` holds each member's shard, if the user specified them.
    """
    if shard_of:
        replicas = min(map(shard_of.count, set(shard_of))) - 1
    spec = ClusterSpec(name=name, nodes=len(members), replicas=replicas)
    spec.check()
    spec = replace(spec, replicas=spec.replicas_each)
    domains = [domain for _, domain in members]
    placement = explicit_placement(shard_of) if shard_of else place_nodes(domains, replica_counts(spec))
    ordered = [members[position] for position in placement.order]
    unassigned = [
        PlannedNode(str(addresses.control), index, domain.host, domain.zone, addresses)
        for index, (addresses, domain) in enumerate(ordered)
    ]
    nodes = with_epochs(assign_slots_and_replicas(unassigned, placement))
    shards = _shard_domains(nodes)
    plan = Plan(
        spec=spec,
        server=server,
        runtime="none",
        nodes=nodes,
        creations=(),
        arithmetic=_describe_node_counts(shards),
        placement=describe_placement(shards),
        warnings=(*_failover_warning(shards, spec.replicas_each, external=True), *_outage_warnings(shards)),
    )
    return _with_python_warnings(plan)


class _ClusterChoices(NamedTuple):
    """The cluster-wide choices, with notes and warnings about them."""

    retained: RetainedChoices
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    port_blocks: tuple[PortBlock, ...] = ()


def _make_choices(spec: ClusterSpec, site: Site, retained: RetainedChoices | None) -> _ClusterChoices:
    """Return the cluster-wide choices. An existing cluster retains its earlier ones."""
    if retained is None:
        return _make_initial_choices(spec, site)
    if site.engine is None:
        return _ClusterChoices(retained)
    announcement = retained.announcement or choose_announcement(spec, site)
    network = retained.network or choose_network(
        spec.name, spec.nodes, site.engine.taken_subnets, networks=site.engine.networks
    )
    notes = announcement_notes(announcement, spec, site.engine)
    warnings = open_gateway_warnings(announcement, spec, site.engine)
    return _ClusterChoices(replace(retained, announcement=announcement, network=network), notes, warnings)


def _make_initial_choices(spec: ClusterSpec, site: Site) -> _ClusterChoices:
    announcement = None
    network = None
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    if site.engine is not None:
        announcement = choose_announcement(spec, site)
        network = choose_network(spec.name, spec.nodes, site.engine.taken_subnets, networks=site.engine.networks)
        notes = announcement_notes(announcement, spec, site.engine)
        warnings = announcement_warnings(announcement, spec, site.engine)
    else:
        require_password_for_bind(spec)
    if keeps_bus_on_loopback(spec):
        notes = (f"the bus ports stay on {LOOPBACK}, so servers on other machines cannot join",)
    warnings += open_bus_warnings(spec)

    block = choose_block(spec, site, ports_used(announcement, publish=spec.publish))
    if block.note:
        notes = (block.note, *notes)
    if block.warning:
        warnings = (block.warning, *warnings)
    warnings += bind_warnings(spec)
    warnings += _module_warnings(spec, site.server)
    return _ClusterChoices(RetainedChoices(block.base, announcement, network), notes, warnings, (block,))


def _plan_nodes(spec: ClusterSpec, site: Site, choices: RetainedChoices) -> list[PlannedNode]:
    nodes = list(choices.nodes)
    if len(nodes) < spec.nodes:
        # Either the cluster is new, or some nodes were pruned away together with their records. Nodes without a record
        # are planned as in a new cluster.
        known = {node.index for node in nodes}
        nodes += [node for node in _plan_new_nodes(spec, site, choices.base_port) if node.index not in known]
    nodes = [replace(node, slots=slot_math.union(node.slots)) for node in nodes]
    return sorted(nodes, key=lambda node: node.index)


def _plan_new_nodes(spec: ClusterSpec, site: Site, base: int) -> tuple[PlannedNode, ...]:
    domains = [domain_for_index(spec, site, index) for index in range(spec.nodes)]
    placement = place_nodes(domains, replica_counts(spec))
    nodes = [
        new_node(spec.name, index, base + index, domains[position]) for index, position in enumerate(placement.order)
    ]
    return assign_slots_and_replicas(nodes, placement)


def _configure_node(node: PlannedNode, spec: ClusterSpec, site: Site, choices: RetainedChoices) -> PlannedNode:
    modules = server_modules(spec, site.server)
    if choices.announcement is None or choices.network is None:
        node = replace(node, addresses=process_addresses(node, spec), modules=modules, container=None)
        return replace(node, settings=server_settings(spec, site.server, node))
    reachability = container_reachability(node, spec, site, choices.announcement, choices.network)
    container = plan_container(node, spec, site, choices.announcement, choices.network, reachability)
    node = replace(node, addresses=reachability.addresses, modules=modules, container=container)
    return replace(node, settings=server_settings(spec, site.server, node, reachability))


def _shard_domains(nodes: Sequence[PlannedNode]) -> ShardDomains:
    """Return the failure domains of each shard's nodes, the primary's first."""
    shards = {node.name: [FailureDomain(node.host, node.zone)] for node in nodes if node.primary is None}
    for node in nodes:
        if node.primary is not None:
            shards[node.primary].append(FailureDomain(node.host, node.zone))
    return list(shards.values())


def _with_slots(shards: ShardDomains, nodes: Sequence[PlannedNode]) -> ShardDomains:
    """Return the shards that have slots. The others have no keys to lose, and no vote in a failover."""
    primaries = [node for node in nodes if node.primary is None]
    return [shard for shard, primary in zip(shards, primaries, strict=True) if primary.slots]


def _describe_node_counts(shards: ShardDomains) -> str:
    """Return a summary such as ``5 nodes = 2 primaries + 2 replicas + 1 extra replica``."""
    nodes = sum(map(len, shards))
    primaries = len(shards)
    regular = primaries * (min(map(len, shards)) - 1)
    extra = nodes - primaries - regular
    parts = [plural(primaries, "primary", "primaries")]
    if regular:
        parts.append(plural(regular, "replica"))
    if extra:
        noun = "extra replica" if regular else "replica"
        parts.append(plural(extra, noun))
    return f"{plural(nodes, 'node')} = {' + '.join(parts)}"


def _module_warnings(spec: ClusterSpec, server: ServerInfo) -> tuple[str, ...]:
    """Return a warning if valkey-search would search only the queried node instead of the whole cluster."""
    return tuple(
        f"search commands (FT.*) see only the keys of one node; to search all, add `--module '{path} {_COORDINATOR}'`"
        for path, *arguments in server_modules(spec, server)
        if path.endswith("/libsearch.so") and _COORDINATOR not in arguments
    )


def _outage_warnings(shards: ShardDomains) -> list[str]:
    return [outage.as_warning() for outage in outages_to_warn_about(shards)]


def _failover_warning(
    shards: ShardDomains, requested_replicas: int, *, existing: str = "", external: bool = False
) -> tuple[str, ...]:
    """Return a warning if there are too few primaries for automatic failover. `existing` names a cluster to scale."""
    if len(shards) >= FAILOVER_PRIMARIES:
        return ()
    replicas = [len(shard) - 1 for shard in shards]
    nodes, replicas_each = failover_requirements(replicas, requested_replicas)
    needed = "3 primaries"
    if not all(replicas):
        needed += " with replicas"
    remedy = f"use --nodes {nodes} --replicas {replicas_each}"
    if external:
        remedy = f"use {nodes} servers and --replicas {replicas_each}"
    elif existing:
        remedy = f"use `valkey-bootstrap scale {existing} --nodes {nodes} --replicas {replicas_each}`"
    return (f"no automatic failover: that needs {needed} ({remedy})",)
