"""Reads the current state of a cluster: what its nodes report about themselves and each other, and any disagreement."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import anyio

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import Conflict, NotConverged, RuntimeUnavailable
from valkey_bootstrap.operations.security.auth_check import find_open_nodes, open_warning
from valkey_bootstrap.operations.state.cluster_state import ClusterState, read_state
from valkey_bootstrap.operations.state.fault_kinds import describe_fault
from valkey_bootstrap.operations.state.table import Condition
from valkey_bootstrap.planning.addressing import NodeAddresses
from valkey_bootstrap.planning.modes import ModeInfo
from valkey_bootstrap.planning.plan import FORMAT_VERSION, Node, Role
from valkey_bootstrap.planning.slots import SlotRange, common
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile._compat_credentials import LegacyCredentialFields, takes_login_fields
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment, interrupted
from valkey_bootstrap.reconcile.health_checkers.base import RoleInfo
from valkey_bootstrap.reconcile.nodes import Credentials
from valkey_bootstrap.reconcile.probe import check_health
from valkey_bootstrap.reconcile.rules.cluster_health import RedundancyGap
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, HealthReport, summarize
from valkey_bootstrap.reconcile.rules.ping_interval import left_by_command
from valkey_bootstrap.reconcile.rules.placeholder_primary import never_met
from valkey_bootstrap.reconcile.rules.views import (
    STOPPED,
    NodeView,
    PollFailure,
    View,
    Views,
    responding_nodes,
    responding_servers,
)
from valkey_bootstrap.reconcile.tuning import DEFAULTS, read_settings

if TYPE_CHECKING:
    from valkey_bootstrap.reconcile.loop import ReconcileLoop
    from valkey_bootstrap.reconcile.rules.next_steps import Goal

MOVE_SECONDS = 1.0
"""The pause before nodes that only disagree about slots are polled again. A single slot usually moves in less time."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The current state of one node.

    If the node does not answer, `id`, `role`, `slots` and `primary` are what other nodes report about it.

    Args:
        name, index, host, zone, addresses: see `Node`.
        id: the node id, "" if unknown.
        role: the node's role, None if unknown.
        slots: the slot ranges that the node serves.
        primary: the name of the primary that the node replicates. It is None for a primary.
        health: ``ok``, or what is wrong with the node. A node that only reports another one as failing is ``ok``.
        server: the software that answers, such as ``valkey 9.1.0``; "" if the node does not answer.
    """

    name: str
    index: int
    host: str
    zone: str
    addresses: NodeAddresses
    id: str
    role: Role | None
    slots: tuple[SlotRange, ...]
    primary: str | None
    health: str
    server: str = ""

    @property
    def sentinel(self) -> bool:
        """Whether it is a Sentinel."""
        return self.role == "sentinel"

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        return {
            "name": self.name,
            "index": self.index,
            "id": self.id or None,
            "role": self.role,
            "slots": [list(pair) for pair in self.slots],
            "primary": self.primary,
            "host": self.host,
            "zone": self.zone or None,
            "addresses": self.addresses.as_dict(),
            "health": self.health,
            "server": self.server or None,
        }


@takes_login_fields
@dataclass(frozen=True, slots=True)
class Status(LegacyCredentialFields):
    """The current state of a cluster.

    ``unfinished`` is a sentence for a cluster on which a command was interrupted, or is still at work. It names the
    command that finishes the work. It is "" for all other clusters.

    ``credentials`` is what a client needs to connect, without the password.

    ``gaps`` says where the cluster has lost redundancy. A healthy cluster may have gaps.

    ``unserved`` says why clients cannot write to every slot. It is "" if they can, even if the cluster is not healthy.

    ``successors``: stopped primary -> the replica that took over from it, as far as that is known.

    ``faults`` describes those that were caused on purpose, and are not healed yet.

    ``unprotected`` warns that a cluster with a password lets clients in without one, or that its Sentinels do so on
    ports that are open to other machines. It is "" otherwise.

    ``discovery`` has the mode of the servers, and the name by which Sentinels know the primary.
    """

    name: str
    runtime: str
    nodes: tuple[NodeStatus, ...]
    agreement: HealthReport
    credentials: Credentials = field(default_factory=Credentials)
    unfinished: str = ""
    gaps: tuple[RedundancyGap, ...] = ()
    unserved: str = ""
    successors: Mapping[str, str] = field(default_factory=dict, hash=False)
    faults: tuple[str, ...] = ()
    unprotected: str = ""
    discovery: ModeInfo = field(default_factory=ModeInfo, repr=False)

    @property
    def primary(self) -> NodeStatus | None:
        """The server that leads a deployment without cluster mode. None for a cluster, and if no primary answers."""
        layout = self.agreement.layout
        if self.discovery.has_slots or layout is None:
            return None
        return next(node for node in self.nodes if node.name == layout.shards[0].primary)

    @property
    def healthy(self) -> bool:
        """Whether all nodes agree on one cluster, and nothing keeps it from serving clients."""
        return self.agreement.healthy

    @property
    def warnings(self) -> tuple[str, ...]:
        """The `gaps` and `unprotected`, as sentences."""
        return tuple(filter(None, (*map(str, self.gaps), self.unprotected)))

    @property
    def stopped(self) -> tuple[str, ...]:
        """The nodes whose servers do not run."""
        return tuple(doubt.node for doubt in self.agreement.of("silent") if doubt.stopped)

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form: that of a plan, with ``id`` and ``health`` for each node and for the cluster."""
        credentials = self.credentials
        login = None
        if credentials.user:
            login = {"user": credentials.user, "password_file": credentials.password_file or None}
        tls = None
        if credentials.tls:
            tls = {"ca_file": credentials.ca_file or None}
        return {
            "format_version": FORMAT_VERSION,
            "name": self.name,
            "runtime": self.runtime,
            **self.discovery.as_dict(),
            "health": "ok" if self.healthy else "not ok",
            "serving": not self.unserved,
            "login": login,
            "tls": tls,
            "unfinished": self.unfinished or None,
            "faults": list(self.faults),
            "doubts": [
                {"node": doubt.node or None, "kind": doubt.kind, "text": doubt.text} for doubt in self.agreement.doubts
            ],
            "warnings": list(self.warnings),
            "nodes": [node.as_dict() for node in self.nodes],
        }


async def read_status(deployment: Deployment) -> Status:
    """Ask every node for its state, and change nothing. A node that does not answer raises no error."""
    is_changing = deployment.topology.is_changing
    async with deployment.all_clients() as clients:
        health = await check_health(clients, deployment.watcher, probe_if=lambda views: not is_changing(views))
        before: Views = {}
        if not health.probed:
            await anyio.sleep(MOVE_SECONDS)
            before = health.views
            health = await check_health(clients, deployment.watcher)
        views = health.views
        state = await observed_state(deployment, clients, views)
    status = make_status(deployment, state, await with_stopped(deployment, views), health.refusals, before)
    open_nodes = await find_open_nodes(deployment, views)
    return replace(status, unprotected=open_warning(deployment, open_nodes))


async def with_stopped(deployment: Deployment, views: Views) -> Views:
    """Return the views with `STOPPED` for each node whose server does not run.

    Otherwise the reason would be the error of the failed connection, which depends on the network: a container that is
    gone does not answer, and a local port refuses connections.
    """
    silent = [name for name, view in views.items() if isinstance(view, PollFailure) and not view.stopped]
    if deployment.runtime is None or not silent:
        return views
    running: set[str] = set(silent)
    with suppress(RuntimeUnavailable):
        records = await deployment.runtime.inventory(deployment.name)
        running = {name for record in records for name in record.running}
    return {**views, **{name: STOPPED for name in silent if name not in running}}


async def observed_state(deployment: Deployment, clients: Clients, views: Views) -> ClusterState:
    """Return the state of a cluster, also with the interrupted work that only its nodes show."""
    state = await read_state(deployment)
    # The command that loads the rest of the data forms the cluster first.
    if state.finishing or state.stored.loading is not None:
        return state
    return replace(state, finishing=await interrupted_formation(deployment, clients, views))


async def interrupted_formation(deployment: Deployment, clients: Clients, views: Views) -> str:
    """Return the command that finishes an interrupted formation, "" if there is none.

    The nodes show it: they have never met, or still have temporary settings. `views` are from the last poll.
    """
    found = await interrupted(deployment, clients)
    if not deployment.discovery.has_slots:
        # These nodes neither meet nor get temporary settings.
        return found.command if found.recorded else ""
    if found.recorded or (deployment.runtime is not None and never_met(views)):
        return found.command
    asked = found.settings.keys() & responding_servers(views).keys()
    present, _ = await run_per_node(asked, lambda name: read_settings(name, clients, DEFAULTS))
    if any(left_by_command(values or {}, found.settings[name]) for name, values in present.items()):
        return found.command
    return ""


async def require_answers(deployment: Deployment, clients: Clients) -> Views:
    """Return the views of these nodes. Raises `Conflict` if one of them does not answer."""
    views = await clients.poll_patiently()
    if views.keys() != responding_nodes(views).keys():
        raise not_healthy(deployment, deployment.topology.agree(views), len(views))
    return views


def not_healthy(deployment: Deployment, agreement: HealthReport, total: int) -> Conflict:
    """Return the error for a change of a cluster whose nodes do not agree. `total` is the number of its nodes."""
    doctor = deployment.command("doctor")
    hint = f"{doctor} says what is wrong, and how to repair it"
    silent = agreement.of("silent")
    if silent and all(doubt.loading for doubt in silent):
        hint = f"wait until all data is loaded: {deployment.command('wait')}"
    elif any(doubt.port_taken for doubt in silent):
        hint = f"free the port, then run {deployment.command('start')}; {doctor} says what else is wrong"
    elif silent and isinstance(deployment, ManagedDeployment):
        hanging = " ".join([deployment.name, *(f"--node {doubt.node}" for doubt in silent)])
        hint = (
            f"start what is stopped: `{deployment.finishing}`; restart what hangs: `valkey-bootstrap restart "
            f"{hanging}`; {doctor} says what else is wrong"
        )
    return Conflict(
        f'the nodes of "{deployment.name}" do not agree: {deployment.topology.summarize(agreement, total)}',
        code="not-healthy",
        hint=hint,
        nodes=agreement.by_node(),
    )


def not_in_time(doctor: str, text: str, loop: ReconcileLoop, goal: Goal) -> NotConverged:
    """Return the error for a goal that was not reached in time.

    Args:
        doctor: the command line that says what is wrong, in backticks.
        text: what did not happen within how many seconds. What is still missing follows after a colon.
    """
    from valkey_bootstrap.reconcile.rules.next_steps import next_steps

    agreement = loop.agreement(goal)
    missing = next_steps(goal, loop.last).waiting_for or summarize(agreement, len(goal.members))
    return NotConverged(
        f"{text}: {missing or 'it took a little longer'}",
        nodes=agreement.by_node(),
        hint=f"see what is wrong: {doctor}",
    )


def make_status(
    deployment: Deployment,
    state: ClusterState,
    views: Views,
    refusals: Mapping[str, str] | None = None,
    before: Views | None = None,
) -> Status:
    """Return the status that follows from the state, these views and the refused writes. This function is pure.

    `HealthChecker.judge` explains the last three arguments.
    """
    topology = deployment.topology
    judged = topology.judge(views, refusals or {}, before)
    # Without the servers' own lines, a status consists of values that `dataclasses.asdict` turns into JSON.
    agreement = HealthReport(judged.layout, tuple(replace(doubt, peer=None) for doubt in judged.told))
    return Status(
        name=deployment.name,
        runtime=deployment.runtime.kind if deployment.runtime else "none",
        nodes=describe_nodes(deployment, views, _health_by_node(agreement)),
        agreement=agreement,
        credentials=replace(deployment.access.credentials, password=None),
        unfinished=_unfinished(state),
        gaps=topology.gaps(views, agreement),
        unserved=topology.unserved(views, refusals or {}, before),
        successors=dict(_successors(deployment, responding_servers(views))),
        faults=tuple(map(describe_fault, state.stored.faults)),
        discovery=deployment.discovery,
    )


def describe_nodes(
    deployment: Deployment, views: Views, health: Mapping[str, str] | None = None
) -> tuple[NodeStatus, ...]:
    """Return the id, the role and the slots of each node, as it or the others report them. `health` is by node."""
    parts = deployment.topology.parts(views)
    health = health or {}
    return tuple(
        _node_status(node, parts.get(node.name, RoleInfo()), views.get(node.name), health.get(node.name, "ok"))
        for node in deployment.nodes
    )


def _unfinished(state: ClusterState) -> str:
    """Return the sentence for `Status.unfinished`."""
    unless = "if no other command is running"
    if state.finishing:
        return f"a change of this cluster is not finished; {unless}, finish it: `{state.finishing}`"
    for each in state.lasting:
        if each.condition is Condition.LOADING:
            return f"its data is not loaded completely; {unless}, {each.advice}"
    return ""


def _successors(deployment: Deployment, nodes: Mapping[str, NodeView]) -> Iterator[tuple[str, str]]:
    """Yield each planned primary that does not answer, with the node that has its slots now."""
    if not isinstance(deployment, ManagedDeployment):
        return
    for planned in deployment.record.nodes:
        if planned.name in nodes:
            continue
        for name, view in nodes.items():
            if common(view.slots, planned.served_slots):
                yield planned.name, name


def _health_by_node(agreement: HealthReport) -> dict[str, str]:
    """Node name -> what is wrong with it. A report that a node is failing counts for that node, not for its author."""
    reports: dict[str, list[str]] = {}
    for doubt in agreement.of("flag"):
        reports.setdefault(doubt.about, []).append(doubt.node)
    flags = [
        HealthIssue(name, "flag", f"reported as failing by {listing(by, 3)}", name) for name, by in reports.items()
    ]
    others = [doubt for doubt in agreement.doubts if doubt.kind != "flag"]
    return HealthReport(None, (*others, *flags)).by_node()


def _node_status(node: Node, part: RoleInfo, view: View | None, health: str) -> NodeStatus:
    server = ""
    if isinstance(view, NodeView) and view.is_member:
        server = view.server
    return NodeStatus(
        name=node.name,
        index=node.index,
        host=node.host,
        zone=node.zone,
        addresses=node.addresses,
        id=part.id,
        role=part.role,
        slots=part.slots,
        primary=part.primary,
        health=health,
        server=server,
    )
