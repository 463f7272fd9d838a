"""Forms a planned cluster on running servers, and proves it, within a deadline. `create`, `form` and `reset` use it."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import anyio

from valkey_bootstrap.concurrency import beside
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import D, OperationContext
from valkey_bootstrap.operations.drivers.cluster.admission import refusal, without_forwarded
from valkey_bootstrap.operations.nodes.write_check import check_writes
from valkey_bootstrap.operations.observe.polling import poll_until, still_loading
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.slots import expand, slots_text
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, Managed
from valkey_bootstrap.reconcile.probe import read_holders
from valkey_bootstrap.reconcile.proof import Proof, prove
from valkey_bootstrap.reconcile.rules.admission import admit
from valkey_bootstrap.reconcile.rules.agreement import agree
from valkey_bootstrap.reconcile.rules.topology import unowned_slots
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes, only_loading
from valkey_bootstrap.reconcile.stalls import StallDetector
from valkey_bootstrap.reconcile.tuning import (
    Opening,
    Window,
    fast_window,
    foreign_window,
    in_use,
    own_window,
    patient_window,
    restore,
    while_forming,
)
from valkey_bootstrap.runtimes.dialling import LocalVantage

if TYPE_CHECKING:
    from valkey_bootstrap.operations.observe.timeout_causes import Inquiry


async def form_and_prove(ctx: OperationContext[D], command: str = "", *, by_shards: bool = False) -> tuple[Views, bool]:
    """Complete a cluster, and prove that it is ready. Return the last views, and whether it had to be formed.

    Some settings are changed meanwhile. For external servers, `command` restores them if this one is killed. A complete
    cluster is only verified, and no key is written to it. For `by_shards`, see `admit`.
    """
    async with _deadline(ctx) as stalls:
        views = await _poll_when_loaded(ctx.clients, ctx.reporter)
        await _refuse_unfit_servers(ctx, views, by_shards=by_shards)
        opening = in_use if _serves(views) else while_forming
        window = await _window(ctx, command, opening)
        incomplete = ctx.fresh or not _is_complete(ctx.plan, views)
        if incomplete:
            views = await _complete_and_prove(ctx, window, views, stalls)
        else:
            views = await _verify_complete(ctx, window, stalls)
    if agree(views).of("open"):
        views = await _finish_moves(ctx, views, command)
    return views, incomplete


async def _refuse_unfit_servers(ctx: OperationContext[D], views: Views, *, by_shards: bool) -> None:
    plan = ctx.plan
    suspected = admit(plan, views, managed=ctx.cluster.runtime is not None, by_shards=by_shards)
    faults = await without_forwarded(suspected, plan.nodes, views, ctx.cluster.access.connect)
    if faults:
        raise refusal(faults, plan.name if ctx.cluster.runtime else "")


async def _verify_complete(ctx: OperationContext[D], window: Window, stalls: StallDetector) -> Views:
    """Prove a cluster that is complete already, without writing a key. Return the last views."""
    # An interrupted command may have left the temporary settings for forming a cluster.
    await restore(window, ctx.clients, ctx.reporter)
    proof = Proof(exact=False, write=False, stalls=stalls)
    views = await prove(ctx.plan, ctx.clients, ctx.cluster.access.connect, ctx.reporter, proof)
    await check_writes(ctx, views)
    return views


async def _complete_and_prove(ctx: OperationContext[D], window: Window, views: Views, stalls: StallDetector) -> Views:
    """Give the nodes what they lack, and prove the cluster. Return the last views."""
    clients = ctx.clients
    reporter = ctx.reporter
    nodes = answering_nodes(views)
    holders = await read_holders(clients, views)
    has_keys = any(view.keys for view in nodes.values())
    if has_keys:
        lost = expand(unowned_slots(nodes)) - holders.keys()
        if lost:
            reporter.warn(f"no server has keys of {slots_text(lost)}, which had no owner: they are empty now")
    # A new cluster must have exactly the planned shards. In an existing one, nodes and slots may have moved.
    # A cluster that holds keys is in use, so the proof does not write to it.
    proof = Proof(
        exact=ctx.fresh or all(view.blank for view in nodes.values()),
        write=not has_keys,
        moving=True,
        holders=holders,
        stalls=stalls,
    )
    async with fast_window(window, clients, reporter) as tempo:
        views = await prove(ctx.plan, clients, ctx.cluster.access.connect, reporter, proof, tempo)
    if not proof.write:
        await check_writes(ctx, views)
    return views


async def _window(ctx: OperationContext[D], command: str, opening: Opening) -> Window:
    if ctx.cluster.runtime:
        return own_window(ctx.plan, opening)
    return await foreign_window(ctx.clients, ctx.reporter, command, opening)


async def _finish_moves(ctx: OperationContext[D], views: Views, command: str) -> Views:
    """Finish slot moves that were interrupted. Return the views of the last poll."""
    from valkey_bootstrap.reconcile.move_slots import settle

    clients = ctx.clients
    reporter = ctx.reporter
    cluster = Deployment(ctx.plan.name, None, ctx.cluster.access, ctx.plan.nodes)
    with reporter.phase("settle", "Finishing interrupted moves", "Finished interrupted moves") as phase:
        window = await _window(ctx, command, in_use)
        async with patient_window(window, clients, reporter, views):
            while agree(views).of("open"):
                if not await settle(cluster, clients, views, phase, timeout=ctx.timeout):
                    break
                views = await clients.poll()
    return views


async def _poll_when_loaded(clients: Clients, reporter: Reporter) -> Views:
    """Poll all nodes. If some of them still load their data, wait for them."""
    views = await clients.poll_patiently()
    if only_loading(views):
        with reporter.phase("load", "Waiting until all data is loaded", "All data is loaded"):
            views = await until_loaded(clients, views)
    return views


async def until_loaded(clients: Clients, views: Views, seconds: float = math.inf) -> Views:
    """Poll while nodes still load their data, unless others fail to answer. `views` are from the last poll."""
    last = await poll_until(clients, lambda now: still_loading(now) if only_loading(now) else "", seconds, first=views)
    return last.views


def _serves(views: Views) -> bool:
    """Return whether clients may be using the cluster: a primary that holds keys accepts commands for them."""
    return any(
        view.keys and view.state == "ok" and view.myself.role == "primary" for view in answering_nodes(views).values()
    )


def _is_complete(plan: Plan, views: Views) -> bool:
    """Return whether the cluster is healthy, and each of its nodes has slots or a primary."""
    found = agree(views, plan.announced)
    return found.healthy and found.layout is not None and all(shard.slots for shard in found.layout.shards)


@asynccontextmanager
async def _deadline(ctx: OperationContext[D]) -> AsyncIterator[StallDetector]:
    """Raise an error that says what is missing and why: at the deadline, or earlier if waiting cannot help."""
    stalls = StallDetector()

    async def watch() -> None:
        await stalls.wait_for_stall()
        raise await _inquiry(ctx).lasting_cause(stalls)

    with anyio.move_on_after(ctx.deadline.remaining) as scope:
        async with beside(watch):
            yield stalls
    if scope.cancelled_caught:
        raise await _inquiry(ctx).explain_timeout(ctx.timeout, ctx.reporter)


def _inquiry(ctx: OperationContext[D]) -> Inquiry:
    # Imported here, because most formations do not need the doctor.
    from valkey_bootstrap.operations.observe.timeout_causes import Inquiry

    cluster = ctx.cluster
    if isinstance(cluster, Managed):
        return Inquiry(
            ctx.plan, ctx.clients, cluster.credentials, cluster.runtime.vantages(cluster.record), managed=True
        )
    return Inquiry(ctx.plan, ctx.clients, cluster.credentials, [LocalVantage()], managed=False)
