"""Decides on a topology change from the nodes' views, or rejects it. Everything here is pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.observe.status import not_healthy
from valkey_bootstrap.operations.reshape.requests import RemoveNodes, Request, RequestContext, Scale, decide
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.moves import SlotMove
from valkey_bootstrap.planning.placement import FailureDomain
from valkey_bootstrap.planning.plan import PlannedNode, UnfinishedChange
from valkey_bootstrap.planning.scaling import Change, PlacedLayout, changes, moves_between
from valkey_bootstrap.planning.server_versions import Release, can_follow, release_text
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.planning.slots import expand, gaps, is_partition, slots_text
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.deployment import Deployment, resolve_node
from valkey_bootstrap.reconcile.move_slots import same_server_hint
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, HealthIssueKind, HealthReport, check_converged
from valkey_bootstrap.reconcile.rules.next_steps import Goal
from valkey_bootstrap.reconcile.rules.topology import (
    LostNode,
    best_copy,
    current_layout,
    lost_nodes,
    members_of,
    not_joined,
    without,
)
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, responding_servers

_REPAIRED_ON_THE_WAY: frozenset[HealthIssueKind] = frozenset(
    {"unknown", "stranger", "link", "flag", "state", "belief", "open", "replication", "hidden", "address"}
)
"""The health issues that an interrupted change may leave behind. Resuming the change clears them."""


@dataclass(frozen=True, slots=True)
class ChangeInputs:
    """A request, and what is known about its cluster before any node is queried.

    Args:
        nodes: the nodes whose servers exist, by index. Some of them may not have joined yet.
        new_nodes: the nodes whose servers this change creates.
        newcomers: the names of the nodes that may not have joined yet.
        replicas: how many replicas each primary should have.
        unfinished: the interrupted change in the cluster's record. If set, `nodes` have its target roles and slots.
        host_names: the nodes for which the request uses a different hostname than the cluster does.
        new_server: the server binary of `new_nodes`.
    """

    request: Request
    cluster: Deployment
    nodes: tuple[PlannedNode, ...]
    recruits: tuple[PlannedNode, ...] = ()
    newcomers: frozenset[str] = frozenset()
    replicas: int = 0
    unfinished: UnfinishedChange | None = None
    host_names: Mapping[str | int, str] = field(default_factory=dict)
    new_server: ServerInfo | None = None

    @property
    def all_nodes(self) -> dict[str, PlannedNode]:
        """The existing and the new nodes, by name."""
        return {node.name: node for node in (*self.nodes, *self.recruits)}

    @property
    def resumed(self) -> UnfinishedChange | None:
        """The interrupted change, if the request repeats it. Another request replaces it."""
        if self.unfinished and self.unfinished.command == self.request.command:
            return self.unfinished
        return None

    @property
    def loses_data(self) -> bool:
        """Whether the user accepts losing keys whose only copy is on unresponsive nodes (`--lose-data`)."""
        return isinstance(self.request, RemoveNodes) and self.request.lose_data


@dataclass(frozen=True, slots=True)
class Decision:
    """The target layout of a cluster, and the changes needed to reach it.

    Args:
        joining: the names of the members that do not respond, usually because their servers are not running yet.
        abandoned: the names of the unresponsive leaving nodes whose data the user accepts losing.
    """

    layout: Layout
    changes: tuple[Change, ...]
    moves: tuple[SlotMove, ...]
    joining: frozenset[str]
    leaving: frozenset[str]
    given_up: frozenset[str]

    @property
    def empty(self) -> bool:
        return not (self.changes or self.moves or self.joining or self.leaving)

    def goal(self, nodes: Sequence[PlannedNode]) -> Goal:
        """Return the reconcile loop's goal. `nodes` are all nodes, including leaving ones, with final addresses."""
        members = [node for node in nodes if self.layout.shard_of(node.name)]
        leaving = [node for node in nodes if node.name in self.leaving]
        return Goal(members, self.layout, leaving, self.given_up)


def decide_change(situation: ChangeInputs, views: Views) -> Decision:
    """Return what the request changes. Raise `Conflict` if the nodes disagree, or if data or replicas would be lost."""
    nodes = situation.all_nodes
    answers = responding_servers(views)
    leaving = {name: nodes[name] for name in (*_asked_to_leave(situation, views), *_dropped(situation, views))}
    outside = _not_yet_members(situation, leaving.keys(), views)
    dead = lost_nodes(list(leaving.values()), views)

    refuse_early_removal(situation, dead, views)
    _refuse_disagreement(situation, without(list(outside.values()), views), list(leaving.values()))
    _refuse_losses(situation, [name for name, lost in dead.items() if lost.slots])
    now = current_layout({name: view for name, view in answers.items() if name not in outside}, dead)
    if situation.resumed:
        goal = _recorded_layout([node for node in situation.nodes if node.name not in leaving])
    else:
        _refuse_gaps(situation, now)
        context = _request_context(situation, now, views, outside=outside.keys(), leaving=list(leaving))
        goal = _requested_layout(situation.request, context, dead)

    silent_leaving = frozenset(leaving.keys() - answers.keys())
    return Decision(
        goal,
        _ordered_changes(now, goal, nodes),
        moves_between(now, goal),
        joining=frozenset(name for name in nodes if goal.shard_of(name) and name not in answers),
        leaving=frozenset(leaving),
        given_up=silent_leaving if situation.loses_data else frozenset(),
    )


def refuse_older_replicas(situation: ChangeInputs, goal: Layout, nodes: Mapping[str, NodeView]) -> None:
    """Raise `Conflict` if a replica could not load a full sync from its new primary. `nodes` include RDB formats."""
    for shard in goal.shards:
        leader = nodes.get(shard.primary)
        primary: Release | None = leader or situation.new_server
        for name in shard.replicas:
            replica = nodes.get(name)
            if replica is None or primary is None or can_follow(replica, primary):
                continue
            # Within its own shard, a replica continues with a partial resync.
            if leader and (leader.myself.primary or leader.id) == (replica.myself.primary or replica.id):
                continue
            by_hand = f"run {name} with {release_text(primary)} first"
            message = f"{name} runs {replica.server}, which cannot read the keys of its new primary {shard.primary}"
            raise Conflict(message, code="older-server", hint=same_server_hint(situation.cluster) or by_hand)


def _not_yet_members(situation: ChangeInputs, leaving: Collection[str], views: Views) -> dict[str, PlannedNode]:
    """Return the newcomers that have not joined and are not leaving, by name."""
    if not responding_servers(views):
        # Without any reply, there is no way to tell which nodes have joined.
        return {}
    staying = situation.newcomers.difference(leaving)
    unjoined = not_joined(list(situation.all_nodes.values()), views)
    return {node.name: node for node in unjoined if node.name in staying}


def _request_context(
    situation: ChangeInputs, now: Layout, views: Views, *, outside: Collection[str], leaving: Sequence[str]
) -> RequestContext:
    nodes = situation.all_nodes
    # If no interruption is recorded, add all requested nodes, even those that are already members: a command may have
    # been killed right after introducing them.
    added = outside if situation.unfinished else situation.newcomers
    zones = {name: view.zone for name, view in responding_servers(views).items()}
    places = {name: FailureDomain(node.host, node.zone or zones.get(name, "")) for name, node in nodes.items()}
    return RequestContext(
        PlacedLayout(now, places),
        newcomers=[name for name in nodes if name in added],
        leaving=leaving,
        replicas=situation.replicas,
        interrupted=situation.unfinished is not None,
        resolve=lambda ref: _name(situation, ref, views),
    )


def _ordered_changes(now: Layout, goal: Layout, nodes: Mapping[str, PlannedNode]) -> tuple[Change, ...]:
    """Return the changes between two layouts in the order of `nodes`, each with its node's address."""
    order = list(nodes)
    ordered = sorted(changes(now, goal), key=lambda change: order.index(change.node))
    return tuple(replace(change, address=str(nodes[change.node].addresses.host)) for change in ordered)


def _recorded_layout(nodes: Sequence[PlannedNode]) -> Layout:
    return make_layout(
        Shard(primary.name, primary.slots, tuple(node.name for node in nodes if node.primary == primary.name))
        for primary in nodes
        if primary.role == "primary"
    )


def _requested_layout(request: Request, context: RequestContext, dead: Mapping[str, LostNode]) -> Layout:
    try:
        return decide(request, context)
    except Conflict as error:
        if dead and error.code == "too-few-replicas":
            # No node can be added before the dead one is removed.
            add = f"`valkey-bootstrap add-node --replica-of {next(iter(error.nodes))}`"
            error.hint = f"add --fewer-replicas, and replace the lost replica afterwards: {add}"
        raise


def _asked_to_leave(situation: ChangeInputs, views: Views) -> list[str]:
    if situation.resumed:
        return list(situation.resumed.leaving)
    match situation.request:
        case RemoveNodes(nodes=refs):
            return list(dict.fromkeys(_name(situation, ref, views) for ref in refs))
        case Scale(nodes=number):
            # The nodes with the highest indexes leave.
            return [node.name for node in situation.nodes[number:]]
        case _:
            return []


def _dropped(situation: ChangeInputs, views: Views) -> list[str]:
    """Return the names of new nodes that have not joined, if `remove-node` replaces the change that added them."""
    if situation.unfinished and not situation.resumed and isinstance(situation.request, RemoveNodes):
        return [node.name for node in not_joined(situation.nodes, views)]
    return []


def _name(situation: ChangeInputs, ref: str | int, views: Views) -> str:
    ids = {name: view.id for name, view in responding_servers(views).items()}
    return resolve_node(situation.host_names.get(ref, ref), situation.cluster.nodes, ids).name


def given_up(situation: ChangeInputs, views: Views) -> list[str]:
    """Return the names of the leaving nodes whose data the user accepts losing if they do not respond."""
    return _asked_to_leave(situation, views) if situation.loses_data else []


def missed_nodes(situation: ChangeInputs, views: Views) -> list[str]:
    """Return the names of the unresponsive nodes that are needed to resume an interrupted change.

    These are the members, the new nodes, and the leaving nodes that still own slots. Nodes abandoned with `--lose-data`
    are not needed. If no node responds, all others are needed.
    """
    if situation.unfinished is None:
        return []
    silent = [node for node in situation.nodes if node.name not in responding_servers(views)]
    spared = set(given_up(situation, views))
    if responding_servers(views) and not situation.loses_data:
        owners = {name for name, lost in lost_nodes(silent, views).items() if lost.slots}
        spared = set(situation.unfinished.leaving) - owners
    return [node.name for node in silent if node.name not in spared]


def passing_doubts(situation: ChangeInputs, views: Views, *, coverage: bool) -> tuple[HealthIssue, ...]:
    """Return the transient health issues to wait out before the change is decided.

    After an interruption, restarted servers have to learn the current roles and slots. Otherwise, Valkey may have just
    migrated a replica to another primary, with which it is not in sync yet.

    `coverage` is whether uncovered slots may still get an owner through a failover.
    """
    agreement = check_converged(views, situation.cluster.announced)
    if situation.unfinished is None:
        if agreement.only("belief", "replication", "hidden"):
            return agreement.doubts
        return ()
    # `told` omits issues about unresponsive nodes: those nodes are leaving, and stay down.
    doubts = HealthReport(None, agreement.told).of("belief", "flag")
    if coverage:
        doubts += agreement.of("coverage")
    return doubts


def _refuse_disagreement(situation: ChangeInputs, views: Views, leaving: Sequence[PlannedNode]) -> None:
    """Raise `Conflict` if the members have not converged. An inconsistent cluster cannot be changed safely."""
    members = members_of(leaving, views)
    leaving_names = {node.name for node in leaving}
    agreement = check_converged(members, situation.cluster.announced)
    repaired = _REPAIRED_ON_THE_WAY if situation.unfinished else frozenset({"open"})
    if leaving_names - members.keys():
        # An unresponsive leaving node is itself the cause of these issues.
        repaired |= {"state", "coverage", "flag"}
    doubts = tuple(
        doubt
        for doubt in agreement.doubts
        if doubt.kind not in repaired
        # A replica that was never in sync can leave.
        and not (doubt.kind in ("replication", "hidden") and leaving_names & {doubt.node, doubt.about})
    )
    if doubts:
        raise not_healthy(situation.cluster, HealthReport(agreement.layout, doubts), len(members))


def _refuse_gaps(situation: ChangeInputs, now: Layout) -> None:
    """Raise `Conflict` if a slot has no owner, or two owners.

    `_require_convergence` misses this if a leaving node is dead. `current` includes the slots of such a node.
    """
    owned = sorted(pair for shard in now.shards for pair in shard.slots)
    if is_partition(owned):
        return
    missing = expand(gaps(owned))
    text = f"no primary has {slots_text(missing)}" if missing else "some slots have two primaries"
    raise not_healthy(situation.cluster, HealthReport(None, (HealthIssue("", "coverage", text),)), len(now.nodes))


def refuse_early_removal(situation: ChangeInputs, dead: Mapping[str, LostNode], views: Views) -> None:
    """Raise `Conflict` if a replica has the keys of a dead, leaving primary, but has not been promoted yet."""
    nodes = responding_servers(views)
    for name, lost in dead.items():
        replicas = [replica for replica, view in nodes.items() if view.myself.primary == lost.id]
        if not (lost.slots and replicas):
            continue
        best = best_copy(replicas, nodes)
        takeover = f"`valkey-bootstrap failover {best} -c {situation.cluster.name}`"
        raise Conflict(
            f"{name} does not answer, and its replica {best}, which has its keys, has not taken over yet",
            code="not-healthy",
            hint=f"let it take over: {takeover}; then run the same command again",
            nodes={name: "does not answer"},
        )


def _refuse_losses(situation: ChangeInputs, owners: Sequence[str]) -> None:
    """Raise `Conflict` if dead, leaving nodes have the only copy of some keys, unless the user accepts the loss."""
    if not owners or situation.loses_data:
        return
    start = f"start {owners[0]} again"
    if situation.cluster.runtime is not None:
        start += f": `valkey-bootstrap start --node {owners[0]}`"
    if isinstance(situation.request, RemoveNodes):
        give_up = "add --lose-data, which gives up these keys"
    else:
        words = f"{' '.join(owners)} --lose-data -c {situation.cluster.name}"
        give_up = f"give up these keys: `valkey-bootstrap remove-node {words}`"
    if len(owners) == 1:
        message = f"{listing(owners)} does not answer, and no other node has its keys"
    else:
        message = f"{listing(owners)} do not answer, and no other node has their keys"
    hint = f"{start}; or {give_up}"
    raise Conflict(message, code="data-loss", hint=hint, nodes=dict.fromkeys(owners, "does not answer"))
