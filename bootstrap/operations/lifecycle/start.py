"""Starts the servers of a managed cluster that do not run. The record says how the cluster was created."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

import anyio

from valkey_bootstrap.events import Observer, Reporter
from valkey_bootstrap.operations.forming.created import Created
from valkey_bootstrap.operations.forming.formation import Deadline, Formation
from valkey_bootstrap.operations.forming.plans import plan_again
from valkey_bootstrap.operations.lifecycle.create import CreateOptions, create_claimed
from valkey_bootstrap.operations.lookup.find import find_node
from valkey_bootstrap.operations.observe.status import Status, make_status, not_in_time, with_stopped
from valkey_bootstrap.operations.security.protection import open_deployment, own_login
from valkey_bootstrap.operations.servers.starting import start_existing
from valkey_bootstrap.operations.state.frame import changing
from valkey_bootstrap.operations.state.table import Intent
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.deployment import Deployment, existing_record, managed
from valkey_bootstrap.reconcile.loop import Loop
from valkey_bootstrap.reconcile.rules.agreement import Agreement, DoubtKind
from valkey_bootstrap.reconcile.rules.commands import Step
from valkey_bootstrap.reconcile.rules.next_steps import Goal, Next
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes
from valkey_bootstrap.reconcile.tuning import fast_window, in_use, own_window

NOTHING_GIVEN = frozenset[str]()
"""The user gave no field of the specification, so an existing cluster keeps all of its recorded values."""


async def start(deployment: Deployment, observer: Observer | None, *, timeout: float) -> Created:
    """Start all servers of a cluster that do not run, and prove that the cluster is ready.

    This also completes a creation that was interrupted, since the record has the requested specification.
    """
    runtime = managed(deployment).runtime
    name = deployment.name
    async with runtime.claim(name):
        cluster = await managed(deployment).refreshed()
        access = cluster.access
        options = CreateOptions(
            timeout, login=own_login(cluster.spec.user, access), given=NOTHING_GIVEN, command="start"
        )
        created = await create_claimed(ClusterSpec(name=name), access, runtime, Reporter(name, observer), options)
        record = await existing_record(name, runtime)
        # The caller may use another login than the cluster's own.
        return replace(created, deployment=await open_deployment(record, runtime, access))


async def start_some(
    deployment: Deployment, refs: Sequence[str | int], reporter: Reporter, *, timeout: float
) -> Status:
    """Start some servers, and wait until they are part of the cluster again. Other servers may stay stopped."""
    intent = Intent("start --node")
    async with changing(managed(deployment), intent, reporter) as change, change.cluster.clients() as clients:
        cluster = change.cluster
        names = {(await find_node(cluster, ref)).name for ref in refs}
        plan = await plan_again(cluster, reporter)
        formation = Formation.of(cluster, plan, clients, reporter, Deadline.after(timeout))
        await change.end_faults_of(names)
        await start_existing(formation, cluster.runtime, only=names)
        others = answering_nodes(await clients.only(cluster.record.running - names).poll_patiently())
        await _join(formation, names, names | others.keys())
        views = await with_stopped(cluster, await clients.poll())
        return make_status(cluster, await change.final_state(), views)


async def _join(formation: Formation, names: Collection[str], working: Collection[str]) -> None:
    """Bring started nodes back into their cluster, of which other nodes may be stopped, or may not answer."""
    plan = formation.plan
    reporter = formation.reporter
    deadline = formation.deadline
    members = [node for node in plan.nodes if node.name in working]
    goal = Goal(members, absent=[node for node in plan.nodes if node not in members])
    clients = formation.clients.only(working)
    joined = anyio.CancelScope()

    def stop_when_joined(agreement: Agreement, todo: Next, _steps: Sequence[Step]) -> None:
        # Other nodes may have problems that no command solves.
        if not todo.steps and not _still_joining(agreement, names, loop.last):
            joined.cancel()

    loop = Loop(clients, reporter, stop_when_joined, plan.announced)
    with reporter.phase("join", "Joining", "Joined the cluster"):
        with anyio.move_on_after(deadline.at - anyio.current_time()):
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
