"""Implements `ModeDriver` for the modes `standalone` and `sentinel`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext

from valkey_bootstrap.operations.context import ManagedContext, OperationContext
from valkey_bootstrap.operations.drivers.base import FormResult, ModeDriver
from valkey_bootstrap.operations.drivers.replication.convergence import await_joined
from valkey_bootstrap.operations.drivers.replication.failover import converge_replication, fail_over
from valkey_bootstrap.operations.drivers.replication.faults import await_failover, promote_successor, require_successor
from valkey_bootstrap.operations.drivers.replication.form import form_replication, verify_replication
from valkey_bootstrap.operations.drivers.replication.primary_file import load_primaries, record_current_primary
from valkey_bootstrap.operations.drivers.replication.sentinels import restart_sentinels
from valkey_bootstrap.operations.drivers.replication.start import start_replication
from valkey_bootstrap.operations.drivers.replication.stop import stop_replication
from valkey_bootstrap.operations.observe.polling import ProgressCallback, ignore_progress
from valkey_bootstrap.operations.observe.status import Status
from valkey_bootstrap.operations.state.fault_kinds import FaultKind, FaultTargets
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.convergence import HealthIssueKind
from valkey_bootstrap.reconcile.rules.views import Views


class ReplicationDriver(ModeDriver):
    fails_back = True

    async def start(self, ctx: ManagedContext, names: Collection[str], *, disposable: bool) -> int:
        return await start_replication(ctx, names, disposable=disposable)

    async def form(self, ctx: ManagedContext) -> FormResult:
        return await form_replication(ctx)

    async def verify(self, ctx: ManagedContext, formed: FormResult) -> Views:
        return await verify_replication(ctx, formed)

    async def join(self, ctx: ManagedContext, names: Collection[str]) -> None:
        await await_joined(ctx, names)

    async def stop(self, ctx: ManagedContext, names: Sequence[str]) -> None:
        await stop_replication(ctx, names)

    async def converge(
        self,
        ctx: ManagedContext,
        layout: Layout | None,
        on_progress: ProgressCallback,
        tolerated: Collection[HealthIssueKind],
    ) -> Views:
        del tolerated  # a primary may only stop when its successor has complete files
        return await converge_replication(ctx, layout, on_progress)

    async def promote(self, ctx: OperationContext[Deployment], ref: str | int) -> Status:
        return await fail_over(ctx.as_managed(), ref)

    async def restore_plan(self, ctx: ManagedContext, views: Views | None) -> Views:
        del views
        return await converge_replication(ctx, ctx.plan.layout, ignore_progress)

    async def stored_primaries(self, ctx: ManagedContext) -> Collection[str]:
        return [(await load_primaries(ctx.deployment)).current.primary]

    def shorten_gossip_and_sync_delays(
        self, ctx: ManagedContext, clients: Clients
    ) -> AbstractAsyncContextManager[object]:
        """Do nothing: these servers have no gossip, and `assign_roles` starts replication immediately."""
        del ctx, clients
        return nullcontext()

    async def update_credentials(self, ctx: ManagedContext) -> None:
        await restart_sentinels(ctx.for_step())

    def require_successor(self, ctx: ManagedContext, targets: FaultTargets, *, by_election: bool) -> None:
        require_successor(targets, len(ctx.deployment.sentinels), by_election=by_election)

    async def persist_roles(self, ctx: ManagedContext) -> None:
        monitored = not ctx.running.isdisjoint(ctx.deployment.sentinels)
        await record_current_primary(ctx.deployment, await ctx.deployment.find_frozen_nodes(), monitored=monitored)

    async def promote_successors(
        self, ctx: ManagedContext, targets: FaultTargets, on_progress: ProgressCallback
    ) -> None:
        await promote_successor(ctx, targets, on_progress)

    async def await_failover(
        self, ctx: ManagedContext, kind: FaultKind, targets: FaultTargets, on_progress: ProgressCallback
    ) -> Mapping[str, str]:
        del kind
        return await await_failover(ctx, targets, on_progress)

    async def kill_stale_replicas(self, ctx: ManagedContext, names: Collection[str]) -> None:
        """Do nothing, since `start` chooses the primary before it wakes a server."""

    async def fail_back(self, ctx: ManagedContext, layout: Layout, on_progress: ProgressCallback) -> Views:
        return await converge_replication(ctx, layout, on_progress)
