"""Steers a primary with its replicas and Sentinels. `operations.replicated` has the steps."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial

from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.operations.forming.formation import Deadline, Formation
from valkey_bootstrap.operations.forming.plans import plan_again
from valkey_bootstrap.operations.lookup.find import find_node
from valkey_bootstrap.operations.observe.status import Status, make_status, with_stopped
from valkey_bootstrap.operations.replicated.failover import fail_over, hand_over
from valkey_bootstrap.operations.replicated.faults import await_loss, refuse_without_successor
from valkey_bootstrap.operations.replicated.freezes import frozen_nodes
from valkey_bootstrap.operations.replicated.group import Group, open_group
from valkey_bootstrap.operations.replicated.notes import note_primary
from valkey_bootstrap.operations.replicated.readiness import await_joined, await_ready, prove_group
from valkey_bootstrap.operations.replicated.starting import renew_sentinels, start_group
from valkey_bootstrap.operations.replicated.stopping import stop_group
from valkey_bootstrap.operations.servers.long_waits import Tell
from valkey_bootstrap.operations.state.fault_kinds import FaultKind, Victims
from valkey_bootstrap.operations.state.frame import Change
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, Managed, existing_record, managed
from valkey_bootstrap.reconcile.rules.agreement import DoubtKind
from valkey_bootstrap.reconcile.rules.replicated_agreement import present_primary
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.runtimes.base import Record, Runtime, Secrets

_SENTINEL_SECONDS = 60.0
"""How long Sentinels may take to work with a new login."""


class ReplicatedSteering:
    """See `Steering`."""

    returns_the_lead = True

    async def start_with_secrets(self, formation: Formation, record: Record, runtime: Runtime, secrets: Secrets) -> int:
        async with _group_of(formation, runtime, record) as group:
            group.secrets = secrets
            return await start_group(group, group.cluster.names, fresh=formation.fresh)

    async def start(
        self, formation: Formation, runtime: Runtime, *, only: Collection[str] | None = None, disposable: bool = False
    ) -> int:
        async with _group_of(formation, runtime) as group:
            return await start_group(group, group.cluster.names if only is None else only, disposable=disposable)

    async def prove(self, formation: Formation, runtime: Runtime) -> tuple[Views, bool]:
        async with _group_of(formation, runtime) as group:
            return await prove_group(group, fresh=formation.fresh), formation.fresh

    async def join(self, formation: Formation, cluster: Managed, names: Collection[str]) -> None:
        async with _group_of(formation, cluster.runtime) as group:
            with group.reporter.phase("join", "Joining", "Joined") as phase:
                await await_joined(group, names, partial(phase.progress, 0))

    async def stop(self, cluster: Managed, running: Sequence[str], reporter: Reporter) -> tuple[str, ...]:
        return await stop_group(cluster, running, reporter)

    async def reach(
        self,
        formation: Formation,
        cluster: Managed,
        layout: Layout | None,
        tell: Tell,
        may_remain: Collection[DoubtKind] = (),
    ) -> Views:
        del may_remain  # a primary may only stop when its successor has complete files
        async with _group_of(formation, cluster.runtime) as group:
            views = await await_ready(group, group.cluster.names, tell)
            if layout is None or layout.shards[0].primary == present_primary(views):
                return views
            await hand_over(group, layout.shards[0].primary, views, tell)
            return await await_ready(group, group.cluster.names, tell)

    def hurried(self, plan: Plan, clients: Clients, reporter: Reporter) -> AbstractAsyncContextManager[object]:
        """These servers always have the settings with which replicas follow at once."""
        del plan, clients, reporter
        return nullcontext()

    async def restore_plan(self, formation: Formation, cluster: Managed, views: Views | None) -> Views:
        del views
        return await self.reach(formation, cluster, formation.plan.layout, lambda _: None)

    async def pass_on_login(self, plan: Plan, cluster: Managed, reporter: Reporter) -> None:
        if not cluster.record.running.intersection(cluster.sentinels):
            return
        async with open_group(cluster, plan, reporter, Deadline.after(_SENTINEL_SECONDS)) as group:
            with reporter.phase("sentinels", "Restarting the Sentinels", "Gave the Sentinels the login") as phase:
                await renew_sentinels(group, partial(phase.progress, 0))

    async def fail_over(self, change: Change[Deployment], ref: str | int, timeout: float) -> Status:
        cluster = managed(change.cluster)
        node = await find_node(cluster, ref)
        plan = await plan_again(cluster, change.reporter)
        async with open_group(cluster, plan, change.reporter, Deadline.after(timeout)) as group:
            views = await fail_over(group, node, change.state.lost_nodes)
        return make_status(cluster, change.state, await with_stopped(cluster, views))

    def refuse_without_successor(self, cluster: Managed, victims: Victims) -> None:
        refuse_without_successor(victims, len(cluster.sentinels))

    async def note_roles(self, cluster: Managed) -> None:
        watched = not cluster.record.running.isdisjoint(cluster.sentinels)
        await note_primary(cluster, await frozen_nodes(cluster), watched=watched)

    async def await_loss(
        self, kind: FaultKind, victims: Victims, phase: PhaseReporter, timeout: float
    ) -> Mapping[str, str]:
        return await await_loss(kind.cluster, victims, phase, timeout)


@asynccontextmanager
async def _group_of(formation: Formation, runtime: Runtime, record: Record | None = None) -> AsyncIterator[Group]:
    """Provide the nodes of a formation, with the `record` or with the present one."""
    plan = formation.plan
    cluster = Managed.of(record or await existing_record(plan.name, runtime), runtime, formation.access)
    async with open_group(cluster, plan, formation.reporter, formation.deadline) as group:
        # A deposed primary closes all connections but the one that tells it to, and the caller goes on with its own.
        group.clients = group.clients.preferring(formation.clients)
        yield group
