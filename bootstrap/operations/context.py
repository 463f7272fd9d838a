"""Defines `OperationContext`, and the steps shared by all commands that change a cluster.

1. Lock the cluster, so that no other command changes it concurrently.
2. Read its state, and check it against the nodes.
3. Look up in `POLICY_TABLE` whether the command may run. If it may not, nothing has been changed.
4. Run the command's own steps. After its own checks, it resolves the pending state whose policy is `FINISH`.
5. Check for data loss, and report how many keys were evicted.

A command records pending state *before* it causes it, and clears it on completion. The recorded state is therefore
correct no matter when the command is killed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext, suppress
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Generic, Self, TypeVar, Unpack, cast

import anyio

from valkey_bootstrap.concurrency import background_task
from valkey_bootstrap.errors import BootstrapError, NotConverged, RuntimeUnavailable
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.observe.polling import ProgressCallback, poll_until, raise_if_refused
from valkey_bootstrap.operations.security.protection import checked_secrets, load_secrets
from valkey_bootstrap.operations.state.cluster_state import ClusterState, describe_state, read_state
from valkey_bootstrap.operations.state.data_loss_check import DataLossCheck
from valkey_bootstrap.operations.state.fault_kinds import KINDS
from valkey_bootstrap.operations.state.locking import claim_in_turn
from valkey_bootstrap.operations.state.table import (
    WITHOUT_KEY_PROOF,
    Admission,
    Condition,
    Intent,
    decide,
    refuse_in_mode,
)
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import SpecFields
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment, managed
from valkey_bootstrap.reconcile.rules.views import PollFailure, Views
from valkey_bootstrap.reconcile.stalls import StallDetector
from valkey_bootstrap.runtimes.base import Secrets
from valkey_bootstrap.runtimes.stored_state import InjectedFault, StoredState

D = TypeVar("D", bound=Deployment)

DEFAULT_TIMEOUT = 60.0
"""The timeout in seconds for commands without a timeout option."""


@dataclass(slots=True)
class Deadline:
    """A point in time, and the timeout it was derived from, which error messages quote."""

    at: float
    seconds: float

    @classmethod
    def after(cls, seconds: float) -> Deadline:
        return cls(anyio.current_time() + seconds, seconds)

    @property
    def remaining(self) -> float:
        return self.at - anyio.current_time()

    def begin_again(self) -> None:
        """Restart the full timeout from now."""
        self.at = anyio.current_time() + self.seconds


@dataclass(slots=True)
class _Shared:
    """The part of a context that all its copies have in common."""

    state: ClusterState = field(default_factory=ClusterState)
    admission: Admission = field(default_factory=Admission)
    key_proof: DataLossCheck | None = None
    connections: AsyncExitStack = field(default_factory=AsyncExitStack)


class OperationContext(Generic[D]):
    """Holds what a running command needs: the cluster, its state and plan, connections, the reporter and a deadline.

    `refreshed`, `with_plan` and `for_step` return copies, which share the state and the connections.

    Attributes:
        deployment: the deployment, with its most recently read record.
        dry_run: the command only runs its checks, and does not hold the lock.
        fresh: the cluster is new, so its servers have never run before.
        all_clients: the connections to all nodes, including Sentinels. Available inside `connected`.
        running: the nodes that were running when the record was read, updated by the steps that start and kill nodes.
        secrets: the secret files, None until `load_secrets` is called.
    """

    def __init__(self, cluster: D, reporter: Reporter, deadline: Deadline, *, dry_run: bool = False) -> None:
        self.deployment = cluster
        self.reporter = reporter
        self.deadline = deadline
        self.dry_run = dry_run
        self.fresh = False
        self.all_clients = Clients({}, {})
        self.running = set(cluster.running_nodes)
        self.secrets: Secrets | None = None
        self._plan: Plan | None = None
        self._site: Site | None = None
        self._shared = _Shared()

    @property
    def timeout(self) -> float:
        return self.deadline.seconds

    def as_managed(self) -> ManagedContext:
        """Return this context. Raises `UsageError` if its servers are external."""
        managed(self.deployment)
        return cast("ManagedContext", self)

    def locked(self: ManagedContext) -> AbstractAsyncContextManager[None]:
        """Hold the lock during a check that needs it. Except in a dry run, the command already holds it."""
        return self.deployment.runtime.claim(self.deployment.name) if self.dry_run else nullcontext()

    # Connections.

    @property
    def clients(self) -> Clients:
        """The connections to the servers, without Sentinels."""
        if self.deployment.sentinels:
            return self.all_clients.only(self.deployment.addresses)
        return self.all_clients

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        """Provide clients during the block. Each one connects when it is first used."""
        async with self._shared.connections:
            await self._open_clients()
            yield

    async def _open_clients(self) -> None:
        self.all_clients = await self._shared.connections.enter_async_context(self.deployment.all_clients())

    async def switch_to(self, cluster: D) -> None:
        """Continue with a newer record. The clients are replaced if the nodes or the credentials have changed."""
        clients_fit = cluster.nodes == self.deployment.nodes and cluster.logins == self.deployment.logins
        self.deployment = cluster
        self.running = set(cluster.running_nodes)
        self.secrets = None
        self._site = None
        if self.all_clients.names and not clients_fit:
            await self._open_clients()

    # The plan and the secrets. Both are loaded on demand, since commands such as `stop` need neither.

    @property
    def plan(self) -> Plan:
        assert self._plan is not None, "`load_plan` or `with_plan` comes first"
        return self._plan

    async def load_plan(self: ManagedContext) -> Plan:
        """Build and cache the plan of the recorded cluster."""
        if self._plan is None:
            self._plan = await self.plan_with()
        return self._plan

    async def plan_with(self: ManagedContext, **changes: Unpack[SpecFields]) -> Plan:
        """Build a plan with changed spec fields. Except in a dry run, also create the resources its nodes lack."""
        from valkey_bootstrap.operations.plan_inputs import prepared, survey
        from valkey_bootstrap.planning.build import build_plan

        cluster = self.deployment
        if self._site is None:
            if not (cluster.record.running or self.dry_run):
                # The image may have been removed, since no container uses it.
                await cluster.runtime.fetch(cluster.record, self.reporter)
            self._site = await survey(cluster.spec, cluster.runtime, cluster.record)
            self.deadline.begin_again()  # pulling an image does not count
        plan = build_plan(replace(cluster.spec, **changes), self._site, kept=cluster.record.kept)
        return plan if self.dry_run else await prepared(plan, cluster.runtime)

    async def load_secrets(self: ManagedContext, starting: Collection[str] = ()) -> Secrets:
        """Load and cache the secrets, with valid certificates for the `starting` nodes. Raises on a wrong password."""
        if self.dry_run:
            return checked_secrets(
                self.plan, self.deployment, await self.deployment.runtime.stored_secrets(self.deployment.name)
            )
        if self.secrets is None:
            self.secrets = await load_secrets(
                self.plan, self.deployment, self.clients.only(self.running), starting=starting
            )
        return self.secrets

    # Copies for individual steps.

    async def refreshed(self) -> Self:
        """Return a copy with a reloaded record."""
        other = copy(self)
        await other.switch_to(await self.deployment.refreshed())
        return other

    def with_plan(self, plan: Plan, cluster: D | None = None) -> Self:
        """Return a copy that starts servers from this plan. The runtime of `deployment` may use another binary."""
        other = copy(self)
        other._plan = plan  # noqa: SLF001 - a copy of this object
        other.deployment = cluster or self.deployment
        other.secrets = None
        return other

    def for_step(self, *, quiet: bool = False) -> Self:
        """Return a copy with a new deadline of the full timeout. A `quiet` copy reports only warnings."""
        other = copy(self)
        other.deadline = Deadline.after(self.timeout)
        if quiet:
            other.reporter = self.reporter.warnings_only()
        return other

    # Waiting.

    async def wait_until(
        self, names: Collection[str], find_missing: Callable[[Views], str], tell: ProgressCallback
    ) -> Views:
        """Poll the named nodes until `find_missing` returns "", and return their views.

        Raises:
            NodeFailed: one of them has exited, or rejects the password.
            NotConverged: the deadline has passed, or the failure is permanent.
        """
        stalls = StallDetector()

        async def check(views: Views) -> None:
            stalls.observe(views)
            await self._check_responding(views)

        async with self.failing_early(stalls, names):
            clients = self.all_clients.only(names)
            last = await poll_until(clients, find_missing, self.deadline.remaining, tell, between=check)
        if not last.missing:
            return last.views
        # Poll all running nodes. Otherwise the awaited replicas would appear to have no primary.
        views = await self.all_clients.only(self.running).poll()
        raise NotConverged(
            f'"{self.deployment.name}" was not ready after {self.timeout:g} s: {last.missing}',
            nodes=self.deployment.topology.agree(views).by_node(),
            hint=f"see what is wrong: {self.deployment.command('doctor')}",
        )

    def failing_early(self, stalls: StallDetector, names: Collection[str]) -> AbstractAsyncContextManager[None]:
        """Abort the block with `NotConverged` if these nodes stall because of a permanent failure."""
        return background_task(partial(self._fail_on_permanent_cause, names, stalls))

    async def _fail_on_permanent_cause(self, names: Collection[str], stalls: StallDetector) -> None:
        await stalls.wait_for_stall()
        # Imported here, because most waits do not need the doctor.
        from valkey_bootstrap.operations.observe.timeout_causes import wait_for_permanent_failure

        what = f'"{self.deployment.name}" cannot become ready'
        # Without the container engine there is no diagnosis, but the nodes may still become ready.
        with suppress(RuntimeUnavailable):
            raise await wait_for_permanent_failure(self.deployment, self.all_clients, stalls, what, names)

    async def _check_responding(self, views: Views) -> None:
        silent = {name: view for name, view in views.items() if isinstance(view, PollFailure)}
        unreachable = {name for name, view in silent.items() if view.code in ("unreachable", "no-connection")}
        if unreachable and self.deployment.runtime is not None:
            from valkey_bootstrap.operations.observe.liveness import check_alive

            await check_alive(self.plan, unreachable, self.deployment.runtime, fresh=self.fresh)
        raise_if_refused(self.deployment, silent)

    # The recorded state.

    @property
    def state(self) -> ClusterState:
        return self._shared.state

    @property
    def stored(self) -> StoredState:
        return self.state.stored

    @property
    def admission(self) -> Admission:
        return self._shared.admission

    async def admit(self, intent: Intent) -> None:
        """Read the state and apply the policy table (steps 2 and 3). Raises `Conflict` if the command may not run."""
        cluster = self.deployment
        refuse_in_mode(intent.row, cluster.name, cluster.discovery.mode)
        self._shared.state = await read_state(cluster)
        self._shared.admission = decide(intent, self.state.lasting)
        for warning in self.admission.warnings:
            self.reporter.warn(warning)
        if self.dry_run:
            return
        await self._record_checked_state(cluster)
        if intent.row not in WITHOUT_KEY_PROOF:
            self._shared.key_proof = await DataLossCheck.begin(cluster, self.state.lost_nodes)

    async def record(self, stored: StoredState) -> None:
        """Replace the recorded state of a managed cluster."""
        cluster = self.deployment
        assert isinstance(cluster, ManagedDeployment), "external servers have no record"
        assert not self.dry_run, "a dry run records nothing"
        await cluster.runtime.store_state(cluster.name, stored)
        if self.state.old_files:
            await cluster.runtime.store_secrets(cluster.name, dict.fromkeys(self.state.old_files, b""))
        self._shared.state = describe_state(cluster, stored, has_commands=self.state.has_commands)

    async def _record_checked_state(self, cluster: Deployment) -> None:
        """Store the checked state. Otherwise a resolved fault would reappear when its node next stops."""
        if not isinstance(cluster, ManagedDeployment):
            return
        outdated = self.stored != cluster.record.state or self.state.old_files
        # Pruned containers take their part of the record with them. Their nodes are planned again, and must not be
        # lost.
        if outdated and len(cluster.nodes) >= cluster.spec.nodes + cluster.spec.sentinel_count:
            checked = replace(self.state, old_files=())
            await self.record(checked.stored)
            self._shared.state = checked

    async def note_data_loaded(self) -> None:
        """Record that the seed data is loaded, if this command repeated the interrupted load."""
        if Condition.LOADING in self.admission.repeats:
            await self.record(replace(self.stored, loading=None))

    async def finish_other_work(self) -> list[InjectedFault]:
        """Undo the faults whose policy for this command is `FINISH`, and return them."""
        conditions = self.admission.finish_first
        return await self._end([fault for fault in self.stored.faults if KINDS[fault.kind].condition in conditions])

    async def end_faults_of(self, nodes: Collection[str]) -> None:
        """Undo the faults that affect only these nodes, before their servers are started or restarted."""
        await self._end([fault for fault in self.stored.faults if set(fault.nodes) <= set(nodes)])

    async def _end(self, faults: list[InjectedFault]) -> list[InjectedFault]:
        cluster = self.deployment
        if not faults or not isinstance(cluster, ManagedDeployment):
            return []
        async with cluster.clients() as clients:
            # Undo newer faults first, so that nodes respond again before their original settings are restored.
            for fault in sorted(faults, key=lambda fault: (KINDS[fault.kind].ends_first, fault.at), reverse=True):
                await KINDS[fault.kind](cluster, clients).undo(fault)
        await self.record(replace(self.stored, faults=tuple(each for each in self.stored.faults if each not in faults)))
        return faults

    async def final_state(self) -> ClusterState:
        """Return the state at the end of the command. A step such as a restart may have cleared a fault."""
        if self.state.lasting or self.stored.faults:
            cluster = await self.deployment.refreshed()
            self._shared.state = await read_state(cluster)
            await self._record_checked_state(cluster)
        return self.state

    # The data loss check.

    @property
    def key_proof(self) -> DataLossCheck | None:
        return self._shared.key_proof

    def skip_key_proof(self) -> None:
        self._shared.key_proof = None

    async def check_keys(self) -> None:
        """Raise `NodeFailed` if a shard has lost its keys so far. A command calls this before it stops a server."""
        if self.key_proof is not None:
            await self.key_proof.check(self.deployment)

    async def prove_keys(self) -> None:
        """Check for data loss, and report evictions (step 5)."""
        if self.key_proof is not None:
            try:
                await self.key_proof.check(self.deployment)
            finally:
                self.key_proof.warn_of_evictions(self.reporter)

    async def warn_of_keys(self, failure: BootstrapError) -> None:
        """Run step 5 after a command has failed. The next run could no longer detect the loss."""
        try:
            await self.prove_keys()
        except BootstrapError as error:
            # If the nodes cannot be queried, the command's own error explains why.
            if error.code == "keys-lost" and failure.code != error.code:
                self.reporter.warn(error.message)


ManagedContext = OperationContext[ManagedDeployment]


@asynccontextmanager
async def begin_operation(
    deployment: D,
    intent: Intent,
    reporter: Reporter,
    *,
    timeout: float = DEFAULT_TIMEOUT,
    wait_for_lock: bool = False,
    dry_run: bool = False,
) -> AsyncIterator[OperationContext[D]]:
    """Provide the context of a command that changes a cluster. Raises `Conflict` if the command may not run."""
    deadline = Deadline.after(timeout)
    async with AsyncExitStack() as stack:
        if deployment.runtime is not None and not dry_run:
            until = deadline.at if wait_for_lock else 0.0
            await stack.enter_async_context(claim_in_turn(deployment.runtime, deployment.name, until=until))
        ctx = OperationContext(await deployment.refreshed(), reporter, deadline, dry_run=dry_run)
        await ctx.admit(intent)
        try:
            async with ctx.connected():
                yield ctx
        except BootstrapError as error:
            await ctx.warn_of_keys(error)
            raise
        await ctx.prove_keys()
