"""Steers servers in cluster mode. Steps that few commands need are imported when they are used."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager

import anyio

from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import ManagedContext, OperationContext
from valkey_bootstrap.operations.drivers.cluster.form import form_and_prove
from valkey_bootstrap.operations.drivers.cluster.nodes_conf import read_claims
from valkey_bootstrap.operations.drivers.cluster.start import start_nodes
from valkey_bootstrap.operations.observe.polling import Tell
from valkey_bootstrap.operations.observe.status import Status, not_in_time
from valkey_bootstrap.operations.state.fault_kinds import FaultKind, Victims
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, Managed
from valkey_bootstrap.reconcile.loop import Loop
from valkey_bootstrap.reconcile.rules.agreement import Agreement, DoubtKind, summarize
from valkey_bootstrap.reconcile.rules.next_steps import Goal
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.reconcile.tuning import fast_window, in_use, own_window


class ClusterDriver:
    """See `ModeDriver`."""

    returns_the_lead = False

    async def start(self, ctx: ManagedContext, *, only: Collection[str] | None = None, disposable: bool = False) -> int:
        return await start_nodes(ctx, only=only, disposable=disposable)

    async def prove(self, ctx: ManagedContext) -> tuple[Views, bool]:
        return await form_and_prove(ctx)

    async def join(self, ctx: ManagedContext, names: Collection[str]) -> None:
        from valkey_bootstrap.operations.drivers.cluster.convergence import join

        await join(ctx, names)

    async def stop(self, cluster: Managed, running: Sequence[str], reporter: Reporter) -> tuple[str, ...]:
        from valkey_bootstrap.operations.nodes.stopping import stop_servers

        return await stop_servers(cluster, running, reporter)

    async def reach(
        self, ctx: ManagedContext, layout: Layout | None, tell: Tell, may_remain: Collection[DoubtKind] = ()
    ) -> Views:
        plan = ctx.plan
        goal = Goal(plan.nodes, layout)

        def tell_agreement(agreement: Agreement, *_: object) -> None:
            tell(summarize(agreement, len(plan.nodes)))

        loop = Loop(ctx.clients, ctx.reporter, tell_agreement, plan.announced, may_remain=may_remain)
        with anyio.move_on_after(ctx.deadline.remaining):
            # The settings are changed again after each restart: the restarted server has its configured ones.
            async with self.hurried(plan, ctx.clients, ctx.reporter):
                return await loop.run(goal)
        text = f"the nodes did not agree after {ctx.timeout:g} s"
        raise not_in_time(ctx.cluster.command("doctor"), text, loop, goal)

    def hurried(self, plan: Plan, clients: Clients, reporter: Reporter) -> AbstractAsyncContextManager[object]:
        return fast_window(own_window(plan, in_use), clients, reporter)

    async def restore_plan(self, ctx: ManagedContext, views: Views | None) -> Views:
        from valkey_bootstrap.operations.drivers.cluster.reset import ClusterRepair

        return await ClusterRepair(ctx).run(views)

    async def pass_on_login(self, ctx: ManagedContext) -> None:
        """Do nothing, since every node of a cluster takes `CONFIG SET`."""

    async def fail_over(self, ctx: OperationContext[Deployment], ref: str | int) -> Status:
        from valkey_bootstrap.operations.drivers.cluster.failover import fail_over

        return await fail_over(ctx, ref)

    def refuse_without_successor(self, cluster: Managed, victims: Victims) -> None:
        from valkey_bootstrap.operations.drivers.cluster.faults import refuse_without_successor

        del cluster
        refuse_without_successor(victims.names, victims.all_views)

    async def stored_primaries(self, cluster: Managed) -> Collection[str]:
        claims = await read_claims(cluster.runtime, cluster.name, cluster.addresses)
        return [name for name, claim in claims.items() if claim.epoch]

    async def note_roles(self, cluster: Managed) -> None:
        """Do nothing, since every node of a cluster keeps them in its `nodes.conf`."""

    async def await_loss(self, ctx: ManagedContext, kind: FaultKind, victims: Victims, tell: Tell) -> Mapping[str, str]:
        from valkey_bootstrap.operations.drivers.cluster.faults import await_loss

        return await await_loss(kind, victims, tell, ctx.timeout)
