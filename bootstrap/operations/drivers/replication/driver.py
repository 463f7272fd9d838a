"""Steers a primary with its replicas and Sentinels. `operations.replicated` has the steps."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import ManagedContext, OperationContext
from valkey_bootstrap.operations.drivers.replication.failover import fail_over, hand_over
from valkey_bootstrap.operations.drivers.replication.faults import await_loss, refuse_without_successor
from valkey_bootstrap.operations.drivers.replication.freezes import frozen_nodes
from valkey_bootstrap.operations.drivers.replication.primary_file import note_primary, recall
from valkey_bootstrap.operations.drivers.replication.readiness import await_joined, await_ready, prove_group
from valkey_bootstrap.operations.drivers.replication.sentinels import renew_sentinels
from valkey_bootstrap.operations.drivers.replication.start import start_group
from valkey_bootstrap.operations.drivers.replication.stop import stop_group
from valkey_bootstrap.operations.lookup.find import find_node
from valkey_bootstrap.operations.observe.polling import Tell, tell_nothing
from valkey_bootstrap.operations.observe.status import Status, make_status, with_stopped
from valkey_bootstrap.operations.state.fault_kinds import FaultKind, Victims
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, Managed
from valkey_bootstrap.reconcile.rules.agreement import DoubtKind
from valkey_bootstrap.reconcile.rules.replicated_agreement import present_primary
from valkey_bootstrap.reconcile.rules.views import Views


class ReplicationDriver:
    """See `ModeDriver`."""

    returns_the_lead = True

    async def start(self, ctx: ManagedContext, *, only: Collection[str] | None = None, disposable: bool = False) -> int:
        return await start_group(ctx, ctx.cluster.names if only is None else only, disposable=disposable)

    async def prove(self, ctx: ManagedContext) -> tuple[Views, bool]:
        return await prove_group(ctx), ctx.fresh

    async def join(self, ctx: ManagedContext, names: Collection[str]) -> None:
        ctx = await ctx.refreshed()
        with ctx.reporter.phase("join", "Joining", "Joined") as phase:
            await await_joined(ctx, names, partial(phase.progress, 0))

    async def stop(self, cluster: Managed, running: Sequence[str], reporter: Reporter) -> tuple[str, ...]:
        return await stop_group(cluster, running, reporter)

    async def reach(
        self, ctx: ManagedContext, layout: Layout | None, tell: Tell, may_remain: Collection[DoubtKind] = ()
    ) -> Views:
        del may_remain  # a primary may only stop when its successor has complete files
        ctx = await ctx.refreshed()
        views = await await_ready(ctx, ctx.cluster.names, tell)
        if layout is None or layout.shards[0].primary == present_primary(views):
            return views
        await hand_over(ctx, layout.shards[0].primary, views, tell)
        return await await_ready(ctx, ctx.cluster.names, tell)

    def hurried(self, plan: Plan, clients: Clients, reporter: Reporter) -> AbstractAsyncContextManager[object]:
        """Do nothing: these servers have no gossip, and `give_roles` lets replicas follow at once."""
        del plan, clients, reporter
        return nullcontext()

    async def restore_plan(self, ctx: ManagedContext, views: Views | None) -> Views:
        del views
        return await self.reach(ctx, ctx.plan.layout, tell_nothing)

    async def pass_on_login(self, ctx: ManagedContext) -> None:
        if ctx.running.isdisjoint(ctx.cluster.sentinels):
            return
        with ctx.reporter.phase("sentinels", "Restarting the Sentinels", "Gave the Sentinels the login") as phase:
            await renew_sentinels(ctx.for_step(), partial(phase.progress, 0))

    async def fail_over(self, ctx: OperationContext[Deployment], ref: str | int) -> Status:
        own = ctx.as_managed()
        node = await find_node(own.cluster, ref)
        await own.load_plan()
        views = await fail_over(own, node, own.state.lost_nodes)
        return make_status(own.cluster, own.state, await with_stopped(own.cluster, views))

    def refuse_without_successor(self, cluster: Managed, victims: Victims) -> None:
        refuse_without_successor(victims, len(cluster.sentinels))

    async def stored_primaries(self, cluster: Managed) -> Collection[str]:
        return [(await recall(cluster)).lead.primary]

    async def note_roles(self, cluster: Managed) -> None:
        watched = not cluster.record.running.isdisjoint(cluster.sentinels)
        await note_primary(cluster, await frozen_nodes(cluster), watched=watched)

    async def await_loss(self, ctx: ManagedContext, kind: FaultKind, victims: Victims, tell: Tell) -> Mapping[str, str]:
        del kind
        return await await_loss(ctx, victims, tell)
