"""Runs the reconcile loop for a topology change, reports its phases, and times out when it makes no progress."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence

import anyio

from valkey_bootstrap.errors import Conflict, NodeFailed
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import abort_on_permanent_failure
from valkey_bootstrap.operations.drivers.cluster.new_nodes import copy_functions
from valkey_bootstrap.operations.nodes.persistence import RDB, persist_to_disk
from valkey_bootstrap.operations.observe.status import goal_timeout_error
from valkey_bootstrap.operations.reshape.servers import ChangeOptions
from valkey_bootstrap.planning.moves import SlotMove
from valkey_bootstrap.planning.server_config import relies_on_snapshots
from valkey_bootstrap.reconcile.config_overrides import ConfigOverride, extended_timeout
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.reconcile.loop import ReconcileLoop
from valkey_bootstrap.reconcile.migration.move_slots import move_slots
from valkey_bootstrap.reconcile.ping_tuner import PingTuner
from valkey_bootstrap.reconcile.progress import PhaseSequence, change_phases
from valkey_bootstrap.reconcile.rules.next_steps import Goal
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.text import plural


async def reach_goal(
    cluster: Deployment,
    clients: Clients,
    goal: Goal,
    override: ConfigOverride,
    remove_servers: Callable[[Sequence[str]], Awaitable[None]],
    options: ChangeOptions,
) -> Views:
    """Reconcile until all members match the goal, and return the latest views. New servers must be running.

    `cluster` and `clients` cover all nodes, including the joining and the leaving ones. `override` is applied to the
    members.
    """
    reporter = options.reporter
    timeout = options.timeout
    members = clients.only([node.name for node in goal.members])
    phases = PhaseSequence(reporter)
    scope = anyio.move_on_after(timeout)

    def extend_deadline() -> None:
        scope.deadline = anyio.current_time() + timeout

    async def move(moves: Sequence[SlotMove]) -> None:
        phases.close()
        # `move_slots` has its own timeout.
        scope.deadline = math.inf
        async with extended_timeout(override, members, loop.last_views):
            await _migrate_slots(cluster, loop, moves, options)
        extend_deadline()

    on_round = change_phases(goal, phases)
    loop = ReconcileLoop(
        clients,
        reporter,
        on_round,
        cluster.announced,
        PingTuner(override, members, reporter),
        move_slots=move,
        remove_servers=remove_servers,
        on_progress=extend_deadline,
    )
    summary = f'the change to "{cluster.name}" cannot be completed'
    with scope, phases:
        async with abort_on_permanent_failure(cluster, clients, loop.stalls, summary):
            return await loop.run(goal)
    message = f'the change to "{cluster.name}" has made no progress for {timeout:g} s'
    error = goal_timeout_error(cluster.command("doctor"), message, loop, goal)
    error.cli_hint += f"; {options.retry_hint} to continue"
    raise error


async def _migrate_slots(
    cluster: Deployment, loop: ReconcileLoop, moves: Sequence[SlotMove], options: ChangeOptions
) -> None:
    clients = loop.clients
    views = loop.last_views
    await copy_functions(clients, views, {move.target for move in moves})
    total = sum(move.count for move in moves)
    slots = plural(total, "slot")
    with options.reporter.phase("move", f"Moving {slots}", f"Moved {slots}", total=total) as phase:
        phase.progress(0)
        await move_slots(
            cluster,
            clients,
            moves,
            phase,
            views=views,
            max_slots=options.slots_at_once,
            timeout=options.timeout,
            retry_hint=options.retry_hint,
            on_progress=loop.stalls.record_progress,
        )
    await _save_moved_keys(cluster, clients.only({move.target for move in moves}), options.reporter)


async def _save_moved_keys(cluster: Deployment, targets: Clients, reporter: Reporter) -> None:
    """Save RDB snapshots on the new owners, if servers start from those. Only the old owners' files had the keys."""
    if not isinstance(cluster, ManagedDeployment) or not relies_on_snapshots(cluster.spec.settings):
        return
    try:
        await persist_to_disk(RDB, cluster, targets, reporter)
    except (NodeFailed, Conflict) as error:
        # The slots have already moved, so the change must continue.
        reporter.warn(f"the moved keys are not on disk yet: {error.message}")
