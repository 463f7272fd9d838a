"""Brings some started servers back into their cluster."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import anyio

from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.observe.status import not_in_time
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.loop import Loop
from valkey_bootstrap.reconcile.rules.agreement import Agreement, DoubtKind
from valkey_bootstrap.reconcile.rules.commands import Step
from valkey_bootstrap.reconcile.rules.next_steps import Goal, Next
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes
from valkey_bootstrap.reconcile.tuning import fast_window, in_use, own_window


async def join(ctx: ManagedContext, names: Collection[str]) -> None:
    """Bring started nodes back into their cluster, of which other nodes may be stopped, or may not answer."""
    plan = ctx.plan
    reporter = ctx.reporter
    deadline = ctx.deadline
    others = ctx.clients.only(ctx.running.difference(names))
    working = {*names, *answering_nodes(await others.poll_patiently())}
    members = [node for node in plan.nodes if node.name in working]
    goal = Goal(members, absent=[node for node in plan.nodes if node not in members])
    clients = ctx.clients.only(working)
    joined = anyio.CancelScope()

    def stop_when_joined(agreement: Agreement, todo: Next, _steps: Sequence[Step]) -> None:
        # Other nodes may have problems that no command solves.
        if not todo.steps and not _still_joining(agreement, names, loop.last):
            joined.cancel()

    loop = Loop(clients, reporter, stop_when_joined, plan.announced)
    with reporter.phase("join", "Joining", "Joined the cluster"):
        with anyio.move_on_after(deadline.remaining):
            async with fast_window(own_window(plan, in_use), clients, reporter):
                with joined:
                    await loop.run(goal)
            return
        text = f"{listing(sorted(names))} did not join the cluster within {deadline.seconds:g} s"
        raise not_in_time(f"`valkey-bootstrap doctor {plan.name}`", text, loop, goal)


def _still_joining(agreement: Agreement, names: Collection[str], views: Views) -> bool:
    """Return whether the started nodes are not part of the cluster yet.

    They and the other nodes must know each other and their roles. If each slot has an owner that runs, the cluster must
    also serve it: a primary refuses to for two seconds after its start (`CLUSTER_WRITABLE_DELAY`), and the other nodes
    may report it as failing for longer.
    """
    nodes = answering_nodes(views)
    ids = {view.id for view in nodes.values()}
    kinds: tuple[DoubtKind, ...] = ("silent", "unknown", "belief", "replication", "hidden", "address")
    if not agreement.of("silent", "coverage"):
        kinds += ("state", "flag", "link")
    return any(
        doubt.kind == "state" or doubt.node in names or doubt.about in names
        for doubt in agreement.of(*kinds)
        # A replica cannot be in sync while its primary is stopped.
        if not (doubt.kind == "replication" and nodes[doubt.node].myself.primary not in ids)
    )
