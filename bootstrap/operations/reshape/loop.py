"""Runs the reconcile loop for a topology change, reports its phases, and times out when it makes no progress."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import anyio

from valkey_bootstrap.concurrency import background_task
from valkey_bootstrap.errors import Conflict, NodeFailed, RuntimeUnavailable
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.drivers.cluster.new_nodes import copy_functions
from valkey_bootstrap.operations.nodes.persistence import SNAPSHOT, write_anew
from valkey_bootstrap.operations.observe.status import not_in_time
from valkey_bootstrap.operations.reshape.servers import ChangeOptions
from valkey_bootstrap.planning.configuration import relies_on_snapshots
from valkey_bootstrap.planning.moves import SlotMove
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.reconcile.loop import ReconcileLoop
from valkey_bootstrap.reconcile.move_slots import move_slots
from valkey_bootstrap.reconcile.progress import PhaseSequence, change_phases
from valkey_bootstrap.reconcile.rules.next_steps import Goal
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.reconcile.tuning import PingTuner


async def reach_goal(
    cluster: Deployment,
    clients: Clients,
    goal: Goal,
    tempo: PingTuner,
    remove_servers: Callable[[Sequence[str]], Awaitable[None]],
    options: ChangeOptions,
) -> Views:
    """Reconcile until all members match the goal, and return the latest views. New servers must be running.

    `cluster` and `clients` cover all nodes, including the joining and the leaving ones.
    """
    reporter = options.reporter
    timeout = options.timeout
    phases = PhaseSequence(reporter)
    scope = anyio.move_on_after(timeout)

    def progressed() -> None:
        scope.deadline = anyio.current_time() + timeout

    async def move(moves: Sequence[SlotMove]) -> None:
        phases.close()
        # `move_slots` has its own timeout.
        scope.deadline = math.inf
        async with tempo.patient(loop.last):
            await _move(cluster, loop, moves, options)
        progressed()

    async def watch() -> None:
        await loop.stalls.wait_for_stall()
        # Imported here, because most changes do not need it.
        from valkey_bootstrap.operations.observe.timeout_causes import wait_for_permanent_failure

        with suppress(RuntimeUnavailable):
            raise await wait_for_permanent_failure(
                cluster, clients, loop.stalls, f'the change of "{cluster.name}" cannot be finished'
            )

    tell = change_phases(goal, phases)
    loop = ReconcileLoop(
        clients,
        reporter,
        tell,
        cluster.announced,
        tempo,
        move=move,
        remove_servers=remove_servers,
        progressed=progressed,
    )
    with scope, phases:
        async with background_task(watch):
            return await loop.run(goal)
    text = f'the change of "{cluster.name}" has made no progress for {timeout:g} s'
    error = not_in_time(cluster.command("doctor"), text, loop, goal)
    error.hint += f"; {options.again} to continue"
    raise error


async def _move(cluster: Deployment, loop: ReconcileLoop, moves: Sequence[SlotMove], options: ChangeOptions) -> None:
    clients = loop.clients
    views = loop.last
    await copy_functions(clients, views, {move.target for move in moves})
    total = sum(move.count for move in moves)
    number = plural(total, "slot")
    with options.reporter.phase("move", f"Moving {number}", f"Moved {number}", total=total) as phase:
        phase.progress(0)
        await move_slots(
            cluster,
            clients,
            moves,
            phase,
            views=views,
            at_once=options.at_once,
            timeout=options.timeout,
            again=options.again,
            on_progress=loop.stalls.note_progress,
        )
    await _save_moved_keys(cluster, clients.only({move.target for move in moves}), options.reporter)


async def _save_moved_keys(cluster: Deployment, targets: Clients, reporter: Reporter) -> None:
    """Save RDB snapshots on the new owners, if servers start from those. Only the old owners' files had the keys."""
    if not isinstance(cluster, ManagedDeployment) or not relies_on_snapshots(cluster.spec.settings):
        return
    try:
        await write_anew(SNAPSHOT, cluster, targets, reporter)
    except (NodeFailed, Conflict) as error:
        # The slots have already moved, so the change must continue.
        reporter.warn(f"the moved keys are not on disk yet: {error.message}")
