"""Performs a rolling restart of the servers of a managed cluster, while clients keep working."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import anyio

from valkey_bootstrap.errors import BootstrapError, Conflict
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import ManagedContext, begin_operation
from valkey_bootstrap.operations.drivers.dispatch import converge, driver_for, start_if_stopped, stop_if_running
from valkey_bootstrap.operations.lookup.find import find_node
from valkey_bootstrap.operations.maintain.upgrade_rollback import drop_newer_files, end_without_saving
from valkey_bootstrap.operations.nodes.availability_warnings import replicas_left, warn_of_refused_writes
from valkey_bootstrap.operations.nodes.binary_compat import check_program
from valkey_bootstrap.operations.nodes.safeguards import save_again
from valkey_bootstrap.operations.nodes.unsaved_settings import warn_of_losses
from valkey_bootstrap.operations.nodes.wait_progress import finish_anyway
from valkey_bootstrap.operations.observe.polling import ProgressCallback
from valkey_bootstrap.operations.observe.status import Status, make_status, not_healthy
from valkey_bootstrap.operations.state.preview import Preview, PreviewStep
from valkey_bootstrap.operations.state.table import Intent
from valkey_bootstrap.planning.configuration import NODES_FILE, saves_nothing
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment, managed
from valkey_bootstrap.reconcile.rules.convergence import HealthIssueKind
from valkey_bootstrap.reconcile.rules.manual_failover import best_replica, promoted
from valkey_bootstrap.reconcile.rules.topology import current_layout, lost_nodes
from valkey_bootstrap.reconcile.rules.views import PollFailure, View, Views, responding_nodes, responding_servers

_PASSING: tuple[HealthIssueKind, ...] = (
    "belief",
    "replication",
    "hidden",
    "link",
    "flag",
    "state",
    "files",
    "sentinel",
)
"""The health issues that a restart or switchover causes briefly. A killed command may have left them behind."""


async def restart(
    deployment: Deployment,
    refs: Sequence[str | int],
    reporter: Reporter,
    *,
    timeout: float,
    preview: Preview | None = None,
) -> Status:
    """Restart all servers of a cluster, or only those in `refs`, which may be unresponsive."""
    async with begin_operation(
        managed(deployment), Intent("restart"), reporter, timeout=timeout, dry_run=preview is not None
    ) as ctx:
        clients = ctx.all_clients
        cluster = ctx.deployment
        views = await clients.poll_patiently()
        names = await _nodes_to_restart(cluster, refs, views)
        await ctx.load_plan()
        rolling = RollingRestart(ctx)
        await rolling.check(names, views)
        await warn_of_losses(ctx, clients.only(responding_servers(views).keys() & names))
        if preview is not None:
            preview.steps += restart_steps(ctx.plan, names, views)
            return make_status(cluster, ctx.state, views)
        views = await rolling.run(names)
        return make_status(cluster, await ctx.final_state(), views)


async def _nodes_to_restart(cluster: ManagedDeployment, refs: Sequence[str | int], views: Views) -> list[str]:
    named = [(await find_node(cluster, ref)).name for ref in refs]
    names = list(dict.fromkeys(named or responding_nodes(views)))
    refuse_unhealthy(cluster, views, names)
    return names


def refuse_unhealthy(
    cluster: ManagedDeployment, views: Views, names: Collection[str], *, patient: bool = False
) -> None:
    """Raise `Conflict` unless restarting the named nodes leaves a healthy cluster.

    With `allow_transient`, transient health issues are tolerated: `RollingRestart.run` waits for them to clear.
    """
    agreement = cluster.topology.agree(views)
    if not cluster.discovery.has_slots:
        # At any moment, a Sentinel may be waiting for a pong, or a replica may be writing its files.
        patient = patient or agreement.only("hidden", "files")
    silent = views.keys() - responding_nodes(views).keys()
    # A server that is running a script does not stop until the script finishes.
    busy = any(_is_busy(views[name]) for name in names)
    if silent and silent <= set(names) and (patient or not busy):
        return
    tolerated = _PASSING if patient else ()
    if not agreement.only(*tolerated):
        raise not_healthy(cluster, agreement, len(views))


def _is_busy(view: View) -> bool:
    return isinstance(view, PollFailure) and view.code == "busy"


def _until_running(names: Sequence[str]) -> str:
    verb = "runs" if len(names) == 1 else "run"
    return f"{listing(names, 3)} {verb} again"


class RestartOrder(NamedTuple):
    """The nodes that restart first and concurrently, and the nodes that then restart one at a time."""

    at_once: list[str]
    following: list[str]


def restart_order(names: Collection[str], views: Views) -> RestartOrder:
    """Return the order in which these nodes restart: replicas before primaries.

    A switchover requires a converged cluster. Unresponsive nodes therefore go first, along with replicas whose link to
    a responding primary is down. Replicas of an unresponsive primary do not: they may hold the last copy of its keys.
    """
    nodes = responding_nodes(views)
    ids = {view.id for view in nodes.values()}
    stuck = {name for name, view in nodes.items() if view.link == "down" and view.primary in ids}
    working = {name: view.role for name, view in nodes.items() if name not in stuck}
    following = sorted((name for name in names if name in working), key=lambda name: working[name] == "primary")
    at_once = [name for name in names if name not in working]
    return RestartOrder(at_once, following)


def lone_primaries(plan: Plan, names: Collection[str], views: Views) -> list[str]:
    """Return the named nodes that own slots and have no replica.

    Raises:
        Conflict: persistence is off, so a restart would delete the only copy of their keys.
    """
    nodes = responding_servers(views)
    silent = [node for node in plan.nodes if node.name not in nodes]
    shards = current_layout(nodes, lost_nodes(silent, views)).shards
    alone = [shard.primary for shard in shards if shard.slots and not shard.replicas and shard.primary in names]
    holding = [name for name in alone if name not in nodes or nodes[name].keys or nodes[name].functions]
    if holding and saves_nothing(plan.spec.settings):
        hint = f"give up the keys: `valkey-bootstrap stop {plan.name}`, then `valkey-bootstrap start {plan.name}`"
        if plan.spec.discovery.has_slots:
            hint = (
                f"add a replica first: `valkey-bootstrap add-node -c {plan.name} --replica-of {holding[0]}`; or {hint}"
            )
        raise Conflict(
            f"a restart would delete the keys of {listing(holding)}: there is no replica, and nothing on disk",
            code="data-loss",
            hint=hint,
        )
    return alone


def restart_steps(plan: Plan, names: Collection[str], views: Views) -> tuple[PreviewStep, ...]:
    """Return a preview step for each of these nodes, in restart order."""
    at_once, following = restart_order(names, views)
    alone = lone_primaries(plan, names, views)

    def describe(name: str) -> str:
        if name in alone and not plan.spec.discovery.has_slots:
            return "restarts in place: it has no replica, so clients wait until it has loaded its data"
        if name in alone:
            return "restarts in place: it has no replica, so its slots are away for 2 s and the time to load its data"
        if name in at_once or not responding_nodes(views)[name].slots:
            return "restarts"
        return f"hands over to {best_replica(name, views) or 'its replica'}, and restarts"

    return tuple(PreviewStep(name, describe(name)) for name in (*at_once, *following))


async def _warn_of_refused_writes(names: Collection[str], views: Views, clients: Clients, reporter: Reporter) -> None:
    nodes = responding_servers(views)
    replicas = replicas_left(current_layout(nodes), names, in_turn=True)
    await warn_of_refused_writes(replicas, "while a server restarts", clients.only(nodes), reporter)


@dataclass(frozen=True, slots=True)
class RollingRestart:
    """Restarts servers so that they match the context's plan. The context's timeout applies to each server.

    `is_upgrade` is whether the user requested a different server binary.
    """

    ctx: ManagedContext
    upgrades: bool = False

    @property
    def _what_it_serves(self) -> str:
        return "slots" if self.ctx.deployment.discovery.has_slots else "keys"

    async def check(self, names: Collection[str], views: Views) -> None:
        """Report what would be lost or missing, such as keys, a password or a certificate, before any server stops."""
        runtime = self.ctx.deployment.runtime
        record = self.ctx.deployment.record
        if not self.upgrades:
            await check_program(self.ctx.plan, names, record, runtime, self.ctx.all_clients, self.ctx.reporter)
        await save_again(self.ctx)
        alone = lone_primaries(self.ctx.plan, record.running.intersection(names), views)
        if len(alone) == 1:
            self.ctx.reporter.warn(
                f"{listing(alone)} has no replica: its {self._what_it_serves} are not available during the restart"
            )
        elif alone:
            self.ctx.reporter.warn(
                f"{listing(alone)} have no replica: their slots are not available during the restart"
            )
        await _warn_of_refused_writes(names, views, self.ctx.all_clients, self.ctx.reporter)
        await self.ctx.load_secrets()

    async def run(self, names: Collection[str]) -> Views:
        """Restart servers and return the latest views. A primary first switches over to its best replica."""
        at_once, following = restart_order(names, await self.ctx.all_clients.poll_patiently())
        total = plural(len(names), "server")
        with self.ctx.reporter.phase("restart", f"Restarting {total}", f"Restarted {total}", total=len(names)) as phase:
            views = await self._restart(at_once, partial(phase.progress, 0))
            for number, name in enumerate(following, len(at_once)):
                views = await self._in_turn(name, partial(phase.progress, number))
        return views

    async def try_first(self, names: Collection[str], before: ManagedContext) -> list[str]:
        """Restart the first of these servers and return its name. On failure, roll it back to `before`.

        If several servers are currently not working, they all go first.
        """
        at_once, following = restart_order(names, await self.ctx.all_clients.poll_patiently())
        first = at_once or following[:1]
        with self.ctx.reporter.phase("trial", f"Trying {listing(first)}", f"Tried {listing(first)}") as phase:
            tell = partial(phase.progress, 0)
            if not at_once:
                await converge(before, tell=tell)
            # An older server may not understand the file that a newer one writes.
            known = {
                name: await self.ctx.deployment.runtime.read(self.ctx.plan.name, name, NODES_FILE) for name in first
            }
            try:
                if at_once:
                    await self._restart(at_once, tell)
                else:
                    await self._in_turn(first[0], tell)
            except BootstrapError as error:
                put_back = partial(replace(self, ctx=before).put_back, known, tell)
                await finish_anyway(put_back, self.ctx.reporter, _until_running(first))
                error.hint = f"{listing(first)} runs as before, and no other node was touched"
                raise
        return first

    async def put_back(self, known: Mapping[str, bytes], tell: ProgressCallback) -> None:
        """Start nodes with their previous `nodes.conf`, and record that no change is in progress."""
        names = list(known)
        if self.upgrades:
            await end_without_saving(names, self.ctx.plan.server, self.ctx.deployment, self.ctx.all_clients)
        await stop_if_running(self.ctx, names)
        for name, content in known.items():
            if content:
                await self.ctx.deployment.runtime.put(self.ctx.plan.name, name, {NODES_FILE: content})
        if self.upgrades:
            await drop_newer_files(names, self.ctx.plan.server, self.ctx.deployment, self.ctx.all_clients)
        await self._restart(names, tell)
        await self.ctx.deployment.runtime.amend(self.ctx.plan)

    async def _in_turn(self, name: str, tell: ProgressCallback) -> Views:
        before = await self.ctx.all_clients.poll_patiently()
        views = await self._hand_over(name, before, tell)
        # Clients may have written the first keys in the meantime.
        alone = lone_primaries(self.ctx.plan, [name], views)
        began = anyio.current_time()
        views = await self._restart([name], tell)
        if alone:
            self.ctx.reporter.warn(
                f"the {self._what_it_serves} of {name} were not available for {anyio.current_time() - began:.1f} s"
            )
        nodes = responding_servers(before)
        if driver_for(self.ctx.deployment).fails_back and name in nodes and nodes[name].slots:
            return await converge(self.ctx, current_layout(nodes), tell)
        return views

    async def _hand_over(self, name: str, views: Views, tell: ProgressCallback) -> Views:
        """Promote this node's best replica, if the node owns slots and has one. Return the latest views."""
        nodes = responding_servers(views)
        if name not in nodes or not nodes[name].slots:
            return views
        replica = best_replica(name, views)
        if replica is None:
            return views
        # Do not wait for the old primary to resync: it is about to stop, and may be too old to load a full sync.
        handed_over = promoted(current_layout(nodes), replica)
        return await converge(self.ctx, handed_over, tell, may_remain=("replication", "hidden"))

    async def _restart(self, names: Sequence[str], tell: ProgressCallback) -> Views:
        """Restart servers concurrently, and wait for the cluster to converge."""
        if names:
            tell(listing(names, 3))
            await self.ctx.check_keys()
            # An interruption must not leave a server stopped.
            await finish_anyway(partial(self._stop_and_start, names), self.ctx.reporter, _until_running(names))
        return await converge(self.ctx, tell=tell)

    async def _stop_and_start(self, names: Sequence[str]) -> None:
        await self.ctx.end_faults_of(names)
        try:
            await stop_if_running(self.ctx, names)
        finally:
            # If one of them fails to stop, still start the others again.
            await start_if_stopped(self.ctx.for_step(quiet=True), names)
