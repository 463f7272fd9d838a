"""Changes the topology of a running cluster: its nodes, their roles, and which primary owns which slots.

`_run_change` contains the steps. The new layout is decided before anything is changed (`decision.py`). The change is
complete when every node has converged on it. Rarely needed modules are imported lazily to reduce startup time.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from valkey_bootstrap.errors import NodeFailed, UsageError
from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.operations.context import D, OperationContext, begin_operation
from valkey_bootstrap.operations.drivers.cluster.new_nodes import copy_users
from valkey_bootstrap.operations.nodes.availability_warnings import warn_of_refused_writes
from valkey_bootstrap.operations.observe.polling import poll_until
from valkey_bootstrap.operations.observe.status import Status, make_status
from valkey_bootstrap.operations.reshape.capacity import raise_limit_command, refuse_lockout, refuse_overflow
from valkey_bootstrap.operations.reshape.decision import (
    ChangeInputs,
    Decision,
    decide_change,
    given_up,
    passing_doubts,
    refuse_early_removal,
    refuse_older_replicas,
)
from valkey_bootstrap.operations.reshape.loop import reach_goal
from valkey_bootstrap.operations.reshape.requests import RemoveNodes, Request, Scale, check, counts_slots
from valkey_bootstrap.operations.reshape.servers import ChangeOptions, ClusterServers, external_servers
from valkey_bootstrap.operations.state.fault_kinds import describe_fault
from valkey_bootstrap.operations.state.table import Intent
from valkey_bootstrap.planning.moves import SlotMove
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.scaling import Change
from valkey_bootstrap.reconcile.capabilities import with_formats
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.reconcile.move_slots import AGAIN, MoveFailed, refuse_moves, settle
from valkey_bootstrap.reconcile.rules.next_steps import Goal
from valkey_bootstrap.reconcile.rules.topology import lost_nodes
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers
from valkey_bootstrap.reconcile.tuning import fast_window, patient_window

CALM_SECONDS = 10.0
"""How long a change waits for restarted servers to learn the current roles, and for replicas to be in sync."""

_WITH_NEXT_STEP = frozenset({"not-removed", "removed", "server-gone"})
"""The codes of the errors whose hints already say which command to run next."""


@dataclass(frozen=True, slots=True)
class ShapeChange:
    """The result of a change, or of its dry run.

    Args:
        deployment: the cluster, with the nodes that it has now.
        changes: the nodes that join, leave, or get another role or number of slots.
        moves: the slots that move.
        changed: whether this call changed something.
        seconds: how long the call took.
        status: the state of the cluster at the end; None after a dry run.
    """

    deployment: Deployment
    changes: tuple[Change, ...]
    moves: tuple[SlotMove, ...]
    changed: bool
    seconds: float = 0.0
    status: Status | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form: that of `status`, if there is one, with ``changed``, ``changes[]`` and ``moves[]``."""
        document: dict[str, Any] = {"format_version": FORMAT_VERSION, "name": self.deployment.name}
        if self.status:
            document = self.status.as_dict()
        return document | {
            "changed": self.changed,
            "seconds": round(self.seconds, 3),
            "changes": [change.as_dict() for change in self.changes],
            "moves": [
                {"source": move.source, "target": move.target, "slots": [list(pair) for pair in move.slots]}
                for move in self.moves
            ],
        }


async def reshape(
    deployment: Deployment,
    request: Request,
    reporter: Reporter,
    *,
    timeout: float = 60.0,
    dry_run: bool = False,
    slots_at_once: int | None = None,
    allow_eviction: bool = False,
) -> ShapeChange:
    """Change the topology of a running cluster. Do nothing if it already has the requested topology."""
    check(request)
    if slots_at_once is not None and slots_at_once < 1:
        raise UsageError(f"{slots_at_once} slots cannot move at once", hint="use 1 or more")
    again = AGAIN
    if counts_slots(request) and not isinstance(deployment, ManagedDeployment):
        again = "run `reshard` again with the number of slots that are still missing"
    options = ChangeOptions(reporter, timeout, slots_at_once, dry_run, again, allow_eviction)
    if not isinstance(deployment, ManagedDeployment):
        servers = await external_servers(deployment, request, options)
        async with begin_operation(deployment, intent_of(request), reporter, dry_run=dry_run) as external:
            return await _change(external, servers, options)
    if _removes_strangers(request, deployment):
        return await _remove_strangers(deployment, request, options)

    from valkey_bootstrap.operations.reshape.managed import managed_servers, refuse_given_servers

    refuse_given_servers(deployment, request)
    async with begin_operation(deployment, intent_of(request), reporter, timeout=timeout, dry_run=dry_run) as ctx:
        return await _change(ctx, await managed_servers(ctx, request, options), options)


def intent_of(request: Request) -> Intent:
    if isinstance(request, RemoveNodes) and request.lose_data:
        return Intent("remove-node --lose-data", request.command)
    return Intent(request.verb, request.command)


async def _remove_strangers(deployment: ManagedDeployment, request: Request, options: ChangeOptions) -> ShapeChange:
    """Remove servers that joined from another cluster. They are not in the record, so they count as external."""
    from valkey_bootstrap.operations.lookup.discover import discover

    intent = Intent("remove-node HOST:PORT")
    async with begin_operation(deployment, intent, options.reporter, dry_run=options.dry_run) as ctx:
        both = await discover([node.addresses.control for node in ctx.deployment.nodes], deployment.access)
        return await _change(ctx, await external_servers(both, request, options), options)


def _removes_strangers(request: Request, deployment: Deployment) -> bool:
    """Return whether a request removes servers by addresses that no node of the cluster has."""
    known = {text for node in deployment.nodes for text in node.addresses.spellings}
    return isinstance(request, RemoveNodes) and all(":" in str(ref) and ref not in known for ref in request.nodes)


async def _change(ctx: OperationContext[D], servers: ClusterServers, options: ChangeOptions) -> ShapeChange:
    situation = servers.situation
    reporter = options.reporter
    async with situation.cluster.clients() as clients:
        # Check new servers first. Otherwise `_stabilize` could change unrelated data that they hold.
        views = await servers.look(clients)
        finished_moves = False
        if not options.dry_run:
            with reporter.phase("settle", "Looking at every node", "Looked at every node") as phase:
                views, finished_moves = await _settle(servers, clients, views, phase, options)
        decision = decide_change(situation, views)
        await refuse_moves(clients, views, decision.moves, situation.cluster)
        await _check_goal(ctx, situation, decision, views, clients, options)
        if options.dry_run:
            return ShapeChange(
                situation.cluster, decision.changes, decision.moves, changed=False, seconds=reporter.elapsed
            )

        if decision.empty and not await servers.left_unfinished(clients, views):
            cluster = await _finish_unchanged(servers, decision)
            status = make_status(cluster, await ctx.final_state(), views)
            return ShapeChange(
                cluster, changes=(), moves=(), changed=finished_moves, seconds=reporter.elapsed, status=status
            )

        for fault in await ctx.finish_other_work():
            reporter.warn(f"this fault was undone first: {describe_fault(fault)}")
        cluster, goal = await servers.begin(decision, clients)
        with _advising(cluster, options.again):
            if decision.given_up:
                await _outrank(goal, clients, views, reporter)
            views = await _carry_out(servers, cluster, goal, clients, options)
            cluster = await servers.finish(decision.layout)
    _warn_of_given_up(cluster, decision, reporter)
    status = make_status(cluster, await ctx.final_state(), {name: views[name] for name in cluster.addresses})
    return ShapeChange(cluster, decision.changes, decision.moves, changed=True, seconds=reporter.elapsed, status=status)


async def _check_goal(
    ctx: OperationContext[D],
    situation: ChangeInputs,
    decision: Decision,
    views: Views,
    clients: Clients,
    options: ChangeOptions,
) -> None:
    """Reject a layout that the servers or their settings cannot support, and warn if they would refuse writes."""
    if decision.empty:
        return
    nodes = responding_servers(views)
    answering = clients.only(nodes)
    if ctx.key_proof is not None:
        ctx.key_proof.allow_eviction = options.allow_eviction
    # A change that has already begun must be finished regardless.
    if situation.resumed is None:
        refuse_older_replicas(situation, decision.layout, await with_formats(nodes, clients))
        await refuse_lockout(situation.cluster, decision, answering)
        if not options.allow_eviction:
            await refuse_overflow(ctx, situation.cluster, decision, answering)
    fewest = min(len(shard.replicas) for shard in decision.layout.shards if shard.slots)
    await warn_of_refused_writes(fewest, "after this change", answering, options.reporter)


async def _finish_unchanged(servers: ClusterServers, decision: Decision) -> Deployment:
    """Return the cluster after a request that changes no node and no slot."""
    situation = servers.situation
    request = situation.request
    if isinstance(request, Scale) and request.replicas not in (None, situation.replicas):
        # Record the requested replica count for later commands.
        return await servers.finish(decision.layout)
    return situation.cluster


async def _settle(
    servers: ClusterServers, clients: Clients, views: Views, phase: PhaseReporter, options: ChangeOptions
) -> tuple[Views, bool]:
    """Wait for transient health issues to clear, and finish interrupted slot migrations.

    Return the latest views, and whether any migrations were finished.
    """
    situation = servers.situation
    reporter = options.reporter
    views = await _await_calm(situation, clients, phase, views)
    lost_names = set(given_up(situation, views)) - responding_servers(views).keys()
    lost = [node for node in situation.nodes if node.name in lost_names]
    if situation.unfinished and lost:
        from valkey_bootstrap.operations.drivers.cluster.start import promote_last_copies

        # By now, the servers would have failed over on their own if they could.
        await promote_last_copies(clients.only(responding_servers(views)), lost, reporter)
        views = await _await_calm(situation, clients, phase, coverage=False)
    # Finishing migrations may reassign a lost node's slots, so a replica that has their keys must be promoted first.
    refuse_early_removal(situation, lost_nodes(lost, views), views)
    living = clients.only(responding_servers(views))
    finished_moves = False
    half_moved = any(view.myself.open_slots for view in responding_servers(views).values())
    async with AsyncExitStack() as stack:
        if half_moved:
            window = await servers.window(living)
            await stack.enter_async_context(patient_window(window, living, reporter, views))
        while await settle(
            situation.cluster, clients, views, phase, given_up=lost, timeout=options.timeout, again=options.again
        ):
            finished_moves = True
            # The other nodes learn the new owner of a slot only from gossip.
            views = await _await_calm(situation, clients, phase, coverage=not lost)
    return views, finished_moves


async def _await_calm(
    situation: ChangeInputs,
    clients: Clients,
    phase: PhaseReporter,
    views: Views | None = None,
    *,
    coverage: bool = True,
) -> Views:
    """Poll until the `transient_issues` clear, for at most `STABILIZE_SECONDS`. `views` replaces the first poll."""

    def first_doubt(now: Views) -> str:
        doubts = passing_doubts(situation, now, coverage=coverage)
        return str(doubts[0]) if doubts else ""

    first = views or await clients.poll_patiently()
    last = await poll_until(clients, first_doubt, CALM_SECONDS, partial(phase.progress, 0), first=first)
    return last.views


async def _outrank(goal: Goal, clients: Clients, views: Views, reporter: Reporter) -> None:
    """Give the new owners of abandoned slots the highest config epochs, because the old owner may come back."""
    from valkey_bootstrap.operations.drivers.cluster.config_epochs import outrank
    from valkey_bootstrap.reconcile.rules.slot_claims import SlotClaim

    # While isolated, the old owner may have bumped its own epoch to the highest one plus 1.
    highest = max(peer.epoch for view in responding_servers(views).values() for peer in view.peers.values())
    claims = [SlotClaim(lost.slots, highest + 1) for lost in lost_nodes(goal.leaving, views).values()]
    await outrank(claims, clients.only(responding_servers(views)), reporter, goal.layout)


async def _carry_out(
    servers: ClusterServers, cluster: Deployment, goal: Goal, clients: Clients, options: ChangeOptions
) -> Views:
    async with AsyncExitStack() as stack:
        if cluster.addresses != clients.addresses:
            clients = await stack.enter_async_context(cluster.clients())
        members = clients.only([node.name for node in goal.members])
        await stack.enter_async_context(servers.watching(members.names))
        if servers.situation.newcomers:
            await copy_users(members, options.reporter, managed=cluster.runtime is not None)
        async with fast_window(await servers.window(members), members, options.reporter) as tempo:
            return await reach_goal(cluster, clients, goal, tempo, servers.remove, options)


@contextmanager
def _advising(cluster: Deployment, again: str) -> Iterator[None]:
    """Add a hint on how to resume to errors raised after a change has begun."""
    try:
        yield
    except NodeFailed as error:
        if any("OOM" in text for text in error.nodes.values()):
            raise_limit = raise_limit_command(cluster, "SIZE")
            error.hint = f"give the nodes more memory: `{raise_limit}`, or delete keys; then {again}"
        elif error.code == "settings-not-restored":
            error.hint = f"{again}: it restores them"
        elif not isinstance(error, MoveFailed) and error.code not in _WITH_NEXT_STEP:
            error.hint = "; ".join(filter(None, (error.hint, f"{again} to continue")))
        raise


def _warn_of_given_up(cluster: Deployment, decision: Decision, reporter: Reporter) -> None:
    if cluster.runtime is not None:
        # In a managed cluster, a node's directory is deleted with the node.
        return
    for name in decision.given_up:
        reporter.warn(
            f"never start {name} again with its data folder: if its keys may still matter, first copy the folder"
        )
