"""Builds the plan of a cluster. The same arguments give the same plan, byte for byte."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from valkey_bootstrap.planning import slots as slot_math
from valkey_bootstrap.planning.addressing import NodeAddresses, ports_used
from valkey_bootstrap.planning.announce_strategy import (
    announcement_notes,
    announcement_warnings,
    choose_announcement,
)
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
from valkey_bootstrap.planning.build_replication import replicated_plan
from valkey_bootstrap.planning.configuration import server_modules, server_settings
from valkey_bootstrap.planning.layout import FAILOVER_PRIMARIES, failover_needs
from valkey_bootstrap.planning.members import check_members, deal, new_node, with_epochs
from valkey_bootstrap.planning.placement import FailureDomain, as_given, describe, place
from valkey_bootstrap.planning.plan import Plan, PlannedNode, RetainedChoices
from valkey_bootstrap.planning.ports import choose_block
from valkey_bootstrap.planning.site import ServerInfo, Site
from valkey_bootstrap.planning.spec import ClusterSpec, replica_counts
from valkey_bootstrap.planning.subnets import choose_network
from valkey_bootstrap.planning.text import plural

_SEARCH_ALL = "--use-coordinator"
"""The module argument that makes valkey-search query all nodes."""


def build_plan(spec: ClusterSpec, site: Site, *, kept: RetainedChoices | None = None) -> Plan:
    """Return the plan for a new cluster or, with `retained`, for an existing one that is being started or changed.

    For an existing cluster, the counts in `spec` must match its nodes.
    """
    build = _cluster_plan if spec.mode == "cluster" else replicated_plan
    return build(spec, site, kept)


def _cluster_plan(spec: ClusterSpec, site: Site, kept: RetainedChoices | None) -> Plan:
    if kept is None:
        spec.check()
        costs = weigh_settings(spec)
        how_to_grow = "use {flags}"
    else:
        # Only a new cluster needs a contiguous port block for all nodes: an existing one keeps its ports.
        replace(spec, base_port=None).check()
        costs = ()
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
        creations=creations(spec, decided.network, nodes),
        arithmetic=_arithmetic(shards),
        placement=describe(shards),
        warnings=(*_failover_warning(shards, how_to_grow), *setting_warnings(spec, site), *costs, *warnings),
        notes=notes,
        assumptions=site.assumptions,
        network=decided.network,
        announcement=decided.announcement,
        base_port=decided.base_port,
    )


def plan_members(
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
    """The cluster-wide choices, with notes and warnings about them."""

    kept: RetainedChoices
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


def _decide(spec: ClusterSpec, site: Site, kept: RetainedChoices | None) -> _Decisions:
    """Return the cluster-wide choices. An existing cluster retains its earlier ones."""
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
    elif demand_password_for_bind(spec) and spec.user and not spec.tls:
        remedy = "use --tls, or block them; in a container, do not publish them"
        opened = "other machines can also reach the bus ports, which connect the nodes and have no password"
        warnings = (f"{opened} ({remedy})",)

    block = choose_block(spec, site, ports_used(announcement, publish=spec.publish))
    if block.note:
        notes = (block.note, *notes)
    if block.warning:
        warnings = (block.warning, *warnings)
    warnings += _module_warnings(spec, site.server)
    return _Decisions(RetainedChoices(block.base, announcement, network), notes, warnings)


def _members(spec: ClusterSpec, site: Site, decided: RetainedChoices) -> list[PlannedNode]:
    nodes = list(decided.nodes)
    if len(nodes) < spec.nodes:
        # Either the cluster is new, or some nodes were pruned away together with their records. Nodes without a record
        # are planned as in a new cluster.
        known = {node.index for node in nodes}
        nodes += [node for node in _new_members(spec, site, decided.base_port) if node.index not in known]
    nodes = [replace(node, slots=slot_math.union(node.slots)) for node in nodes]
    return sorted(nodes, key=lambda node: node.index)


def _new_members(spec: ClusterSpec, site: Site, base: int) -> tuple[PlannedNode, ...]:
    places = [place_in_turn(spec, site, index) for index in range(spec.nodes)]
    placement = place(places, replica_counts(spec))
    nodes = [new_node(spec.name, index, base + index, places[at]) for index, at in enumerate(placement.order)]
    return deal(nodes, placement)


def _configured(node: PlannedNode, spec: ClusterSpec, site: Site, decided: RetainedChoices) -> PlannedNode:
    modules = server_modules(spec, site.server)
    if decided.announcement is None or decided.network is None:
        node = replace(node, addresses=process_addresses(node, spec), modules=modules, container=None)
        return replace(node, settings=server_settings(spec, site.server, node))
    reached = reach_container(node, spec, site, decided.announcement, decided.network)
    container = container_of(node, spec, site, decided.network, reached)
    node = replace(node, addresses=reached.addresses, modules=modules, container=container)
    return replace(node, settings=server_settings(spec, site.server, node, reached))


def _shards(nodes: Sequence[PlannedNode]) -> list[list[FailureDomain]]:
    """Return the failure domains of each shard's nodes, the primary's first."""
    shards = {node.name: [FailureDomain(node.host, node.zone)] for node in nodes if node.primary is None}
    for node in nodes:
        if node.primary is not None:
            shards[node.primary].append(FailureDomain(node.host, node.zone))
    return list(shards.values())


def _arithmetic(shards: Sequence[Sequence[FailureDomain]]) -> str:
    """Return a summary such as ``5 nodes = 2 primaries + 2 replicas + 1 extra replica``."""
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


def _module_warnings(spec: ClusterSpec, server: ServerInfo) -> tuple[str, ...]:
    """Return a warning if valkey-search would search only the queried node instead of the whole cluster."""
    return tuple(
        f"search commands (FT.*) see only the keys of one node; to search all, add `--module '{path} {_SEARCH_ALL}'`"
        for path, *arguments in server_modules(spec, server)
        if path.endswith("/libsearch.so") and _SEARCH_ALL not in arguments
    )


def _failover_warning(shards: Sequence[Sequence[FailureDomain]], how_to_grow: str) -> tuple[str, ...]:
    """Return a warning if there are fewer than 3 primaries: if one fails, no majority is left to elect its replica.

    `scale_hint` is a template for the remedy. ``{nodes}`` and ``{flags}`` are filled in from `failover_requirements`.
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
