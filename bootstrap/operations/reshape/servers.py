"""Defines `ClusterServers`, through which a change adds and removes servers, and implements it for external ones.

This tool did not start external servers, so they only join and leave the cluster. See `managed.py` for managed servers.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import replace
from fractions import Fraction
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple, Protocol

import anyio

from valkey_bootstrap.errors import NodeFailed, UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.lookup.host_names import resolve_host_refs
from valkey_bootstrap.operations.observe.status import observed_state
from valkey_bootstrap.operations.reshape.decision import ChangeInputs, Decision
from valkey_bootstrap.operations.reshape.requests import (
    AddNodes,
    Rebalance,
    Request,
    Scale,
    is_reshard_by_count,
    named_nodes,
)
from valkey_bootstrap.planning.addressing import Address, external_addresses
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import Node, PlannedNode
from valkey_bootstrap.reconcile.config_overrides import (
    ConfigOverride,
    external_override,
    live_change_settings,
    read_journals,
)
from valkey_bootstrap.reconcile.connections.all_nodes import Clients, open_clients
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.deployment import Deployment, as_member
from valkey_bootstrap.reconcile.rules.next_steps import Goal
from valkey_bootstrap.reconcile.rules.views import ClusterView, NodeView, Views, cluster_views, responding_servers

if TYPE_CHECKING:
    from valkey_bootstrap.operations.lookup.server_addresses import ServerAddress

REMOVE_SECONDS = 20.0

_RESET_RETRY_SECONDS = 0.1
"""The delay before `CLUSTER RESET` is retried on a busy server."""

_NOOP_REBALANCE = Rebalance(threshold=Fraction(100))


class ChangeOptions(NamedTuple):
    """The options of a topology change. `timeout`, `slots_at_once` and `retry_hint` are passed to `move_slots`."""

    reporter: Reporter
    timeout: float
    slots_at_once: int | None
    dry_run: bool
    retry_hint: str
    allow_eviction: bool = False


class ClusterServers(Protocol):
    """The servers of a cluster during one change. The methods are in the order in which a change calls them."""

    inputs: ChangeInputs

    async def check_and_poll(self, clients: Clients) -> Views:
        """Ensure that the servers needed for the change are usable, and return the views of all nodes."""

    def placed_nodes(self, layout: Layout) -> Sequence[PlannedNode]:
        """Return all nodes, with the zones that the new ones get in this layout."""

    async def has_unfinished_work(self, clients: Clients, views: Views) -> bool:
        """Return whether an interrupted command left work to finish, even if the layout is already correct."""

    async def begin(self, decision: Decision, clients: Clients) -> tuple[Deployment, Goal]:
        """Get the new servers ready. Return the cluster with all joining and leaving nodes, and its goal."""

    def monitor_exits(self, names: Collection[str]) -> AbstractAsyncContextManager[None]:
        """Return a context manager that raises an error if one of these servers exits."""

    async def config_override(self, clients: Clients) -> ConfigOverride:
        """Return the config override that applies to these nodes during the topology change."""

    async def remove(self, names: Sequence[str]) -> None:
        """Remove servers that no member knows any more."""

    async def finish(self, layout: Layout) -> Deployment:
        """Return the updated cluster, now that it has reached this layout."""


class ExternalServers:
    """`ClusterServers` that this tool did not start. `new` are the requested ones that are not members yet."""

    def __init__(self, inputs: ChangeInputs, new: Sequence[PlannedNode], options: ChangeOptions) -> None:
        self.inputs = inputs
        self._new = new
        self._options = options

    async def check_and_poll(self, clients: Clients) -> Views:
        views = await clients.poll_with_retries()
        if not self._options.dry_run:
            # This raises an error if another command is working on these servers.
            await read_journals(clients.only(responding_servers(views)))
        if self._new:
            await self._check_new_servers(views)
        return views

    async def _check_new_servers(self, views: Views) -> None:
        """Raise an error that lists all problems, unless the new servers respond and are empty."""
        from valkey_bootstrap.operations.drivers.cluster.admission import confirm_rejections, rejection_error
        from valkey_bootstrap.reconcile.rules.admission import check_announced_ports, check_can_join, check_loopback

        new = self._new
        new_names = {node.name for node in new}
        members = [view for name, view in responding_servers(views).items() if name not in new_names]
        functions = {name for view in members if view.slots for name in view.functions}
        suspected = (*check_loopback(new, self.inputs.nodes), *check_announced_ports(new, views))
        # This only polls the addresses that the new servers announce. They are not members yet.
        connect = replace(self.inputs.cluster.access, membership=None).connect
        misplaced = await confirm_rejections(suspected, new, views, connect)
        member_ids = {view.id for view in members}
        rejections = (*check_can_join(new, views, functions=functions, members=member_ids), *misplaced)
        if rejections:
            raise rejection_error(rejections)

    def placed_nodes(self, layout: Layout) -> Sequence[PlannedNode]:
        del layout
        return self.inputs.nodes

    async def has_unfinished_work(self, clients: Clients, views: Views) -> bool:
        """Check for leftover config overrides. Without a record, they are the only trace of a killed command."""
        return bool((await observed_state(self.inputs.cluster, clients, views)).resume_command)

    async def begin(self, decision: Decision, clients: Clients) -> tuple[Deployment, Goal]:
        """Check the new servers again: they are already running, and may have received data since."""
        if self._new:
            await self._check_new_servers(await clients.poll_with_retries())
        return self.inputs.cluster, decision.goal(self.inputs.nodes)

    def monitor_exits(self, names: Collection[str]) -> AbstractAsyncContextManager[None]:
        """Do nothing: only polling can detect that an external server is dead."""
        del names
        return nullcontext()

    async def config_override(self, clients: Clients) -> ConfigOverride:
        # The journal needs a command that restores the settings. A repeated `--count` would move more slots.
        request = self.inputs.request
        if is_reshard_by_count(request):
            request = _NOOP_REBALANCE
        command = f"valkey-bootstrap {request.command} -c {clients.addresses[clients.names[0]]}"
        return await external_override(clients, self._options.reporter, command, live_change_settings)

    async def remove(self, names: Sequence[str]) -> None:
        """Reset the servers, so that they forget all other nodes. They keep running."""
        async with self.inputs.cluster.clients() as clients:
            views = await clients.only(names).poll_with_retries()
            pending = [name for name, view in views.items() if isinstance(view, NodeView) or view.code == "busy"]
            with anyio.move_on_after(REMOVE_SECONDS):
                while pending:
                    # CLUSTER RESET deletes a replica's keys. It requires a primary to be empty, which leaving primaries
                    # are. Redis 7.0 only replies once all keys are deleted, which can take a long time.
                    resets = {name: [("CLUSTER", "RESET", "HARD")] for name in pending}
                    replies = await clients.run_checked(resets, tolerate=("LOADING", "BUSY"), ignore_timeouts=True)
                    # A primary that gave up its last slot replicates the new owner, and may still be loading its data.
                    # A server may also be running a script.
                    pending = [name for name, (reply,) in replies.items() if isinstance(reply, ServerError)]
                    await anyio.sleep(_RESET_RETRY_SECONDS if pending else 0)
            for name in pending:
                busy = "has left the cluster, but was too busy to delete its data"
                self._options.reporter.warn(f"{name} {busy}: delete it with `CLUSTER RESET HARD`")

    async def finish(self, layout: Layout) -> Deployment:
        cluster = self.inputs.cluster
        return replace(cluster, nodes=tuple(node for node in cluster.nodes if layout.shard_of(node.name)))


async def external_servers(deployment: Deployment, request: Request, options: ChangeOptions) -> ExternalServers:
    """Return the servers of a cluster that this tool did not create, and the servers that the request adds."""
    targets = _servers_to_add(deployment, request)
    deployment = deployment.trusting(target.address for target in targets.values())
    members = deployment.addresses
    hosts = {node.name: node.addresses.meet.host for node in deployment.nodes}
    ips = await _resolve_hosts(hosts | {name: target.address.host for name, target in targets.items()})
    nodes = await _poll_with_targets(deployment, targets)
    requested = _names_in_cluster(targets, members, nodes)
    new = [
        _new_server(index, targets[name], ips[name], nodes.get(name))
        for index, name in enumerate(targets, start=len(members))
        if requested[name] not in members
    ]
    cluster = replace(deployment, nodes=(*deployment.nodes, *new))
    planned = tuple(as_member(node, ips.get(node.name, "")) for node in cluster.nodes)
    host_names = await resolve_host_refs(cluster, named_nodes(request))
    inputs = ChangeInputs(request, cluster, planned, newcomers=frozenset(requested.values()), host_names=host_names)
    return ExternalServers(inputs, planned[len(members) :], options)


def _servers_to_add(deployment: Deployment, request: Request) -> dict[str, ServerAddress]:
    """Return the servers that a request adds, by address. Raises `UsageError` if this tool would have to start some."""
    if isinstance(request, Scale):
        raise UsageError(
            "this tool did not create this cluster, so it cannot start or delete servers for it",
            code="not-ours",
            hint=f"add a running server: `valkey-bootstrap add-node -c {deployment.name} HOST:PORT`; remove "
            "one: `valkey-bootstrap remove-node HOST:PORT`",
        )
    if not isinstance(request, AddNodes):
        return {}
    if not request.servers:
        raise UsageError(
            "this tool did not create this cluster, so it cannot start servers for it",
            code="not-ours",
            hint="start servers in cluster mode and pass their addresses: "
            f"`valkey-bootstrap add-node -c {deployment.name} HOST:PORT`",
        )
    return {str(target.address): target for target in request.servers}


async def _poll_with_targets(deployment: Deployment, targets: Mapping[str, ServerAddress]) -> dict[str, ClusterView]:
    """Return the views of the responding members and targets. Without targets, no server is queried."""
    addresses: dict[str, Address] = {}
    if targets:
        addresses = {**deployment.addresses, **{name: target.address for name, target in targets.items()}}
    async with open_clients(deployment.access.connect, addresses) as clients:
        return cluster_views(await clients.poll_with_retries())


def _names_in_cluster(
    targets: Collection[str], members: Collection[str], nodes: Mapping[str, NodeView]
) -> dict[str, str]:
    """Map each requested server to its current or future name in the cluster.

    A server may already be a member if a command was killed right after introducing it. The members may know it by a
    different address than the user does, so it is matched by node ID.
    """
    members_by_id = {nodes[name].id: name for name in members if name in nodes}
    names = {}
    for target in targets:
        if target in nodes:
            names[target] = members_by_id.get(nodes[target].id, target)
        else:
            names[target] = target
    return names


def _new_server(index: int, target: ServerAddress, ip: str, view: ClusterView | None) -> Node:
    bus_port = view.myself.bus_port if view else None
    addresses = external_addresses(target.address, ip, bus_port)
    # The host of a discovered node is its IP address, too, so nodes of the same machine are recognised.
    return Node(str(target.address), index, target.machine or ip, target.zone, addresses)


async def _resolve_hosts(hosts: Mapping[str, str]) -> dict[str, str]:
    """Resolve host names to IP addresses. CLUSTER MEET takes no names, and servers may not resolve them for MIGRATE."""
    ips = {}
    for name, host in hosts.items():
        try:
            ips[name] = await _resolve_host(host)
        except OSError as error:
            raise NodeFailed(
                f"{name} cannot be resolved: {(error.strerror or str(error)).lower()}", nodes={name: str(error)}
            ) from error
    return ips


async def _resolve_host(host: str) -> str:
    with suppress(ValueError):
        return str(ip_address(host))
    from valkey_bootstrap.runtimes.port_probes import resolve

    return (await resolve(host))[0]
