"""Defines `OperationContext`, and the steps that every command takes when it changes a cluster.

1. Lock the cluster, so that no other command changes it meanwhile.
2. Read its state, and check it against the nodes.
3. Ask the table whether the command may begin. If it may not, nothing has been changed.
4. Run the command's own steps. After its own checks, it ends what the table says it has to end first.
5. Verify that the keys are still there, and say how many were evicted.

The command records what it leaves *before* it does it, and takes that back when it is done. So the state is right
wherever the command is killed.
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
"""Seconds that a wait may take in commands without a timeout option."""


@dataclass(slots=True)
class Deadline:
    """A point in time, and the seconds that were allowed until then, for the error message."""

    at: float
    seconds: float

    @classmethod
    def after(cls, seconds: float) -> Deadline:
        return cls(anyio.current_time() + seconds, seconds)

    @property
    def remaining(self) -> float:
        return self.at - anyio.current_time()

    def begin_again(self) -> None:
        """Allow all seconds from now on."""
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
        cluster: the deployment, with its record as it was read last.
        dry_run: the command only runs its checks, and does not hold the lock.
        fresh: the cluster is new, so that its servers have never run before.
        all_clients: the connections to all nodes, Sentinels included. They exist within `connected`.
        running: the nodes that ran when the record was read, updated by the steps that start and kill nodes.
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
        """Hold the lock during a check that needs it. Except in a dry run, the command has it already."""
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
        """Continue with a newer record, or with other credentials. Clients are replaced if they no longer fit."""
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
        """Plan the recorded cluster, once."""
        if self._plan is None:
            self._plan = await self.plan_with()
        return self._plan

    async def plan_with(self: ManagedContext, **changes: Unpack[SpecFields]) -> Plan:
        """Plan the cluster with other values. Except in a dry run, this also creates what its nodes lack."""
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
        """Load the secret files, once, with valid certificates for the `starting` nodes. A wrong password raises."""
        if self.dry_run:
            return checked_secrets(
                self.plan, self.deployment, await self.deployment.runtime.stored_secrets(self.deployment.name)
            )
        if self.secrets is None:
            self.secrets = await load_secrets(
                self.plan, self.deployment, self.clients.only(self.running), starting=starting
            )
        return self.secrets

    # Copies for single steps.

    async def refreshed(self) -> Self:
        """Return a copy with the record as it is now."""
        other = copy(self)
        await other.switch_to(await self.deployment.refreshed())
        return other

    def with_plan(self, plan: Plan, cluster: D | None = None) -> Self:
        """Return a copy that starts servers as this plan says. `cluster` may have a runtime with another binary."""
        other = copy(self)
        other._plan = plan  # noqa: SLF001 - a copy of this object
        other.deployment = cluster or self.deployment
        other.secrets = None
        return other

    def for_step(self, *, quiet: bool = False) -> Self:
        """Return a copy that has the whole timeout from now on. A `quiet` one reports only warnings."""
        other = copy(self)
        other.deadline = Deadline.after(self.timeout)
        if quiet:
            other.reporter = self.reporter.warnings_only()
        return other

    # Waiting.

    async def wait_until(
        self, names: Collection[str], find_missing: Callable[[Views], str], tell: ProgressCallback
    ) -> Views:
        """Poll some nodes until `find_missing` finds nothing, and return their views.

        Raises:
            NodeFailed: one of them has ended, or refuses the password.
            NotConverged: the deadline has passed, or waiting cannot help.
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
        # Without their primary, the replicas that were waited for would seem to have none.
        views = await self.all_clients.only(self.running).poll()
        raise NotConverged(
            f'"{self.deployment.name}" was not ready after {self.timeout:g} s: {last.missing}',
            nodes=self.deployment.topology.agree(views).by_node(),
            hint=f"see what is wrong: {self.deployment.command('doctor')}",
        )

    def failing_early(self, stalls: StallDetector, names: Collection[str]) -> AbstractAsyncContextManager[None]:
        """End the block with `NotConverged` if it stalls, and waiting cannot cure what holds up these nodes."""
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
        """Do steps 2 and 3. Raises `Conflict` if the command may not begin."""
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
        """Record what the check has found. Otherwise a fault that is over would be back when its node stops again."""
        if not isinstance(cluster, ManagedDeployment):
            return
        outdated = self.stored != cluster.record.state or self.state.old_files
        # Containers may have been pruned with their parts of the record. These are planned again, and must not be lost.
        if outdated and len(cluster.nodes) >= cluster.spec.nodes + cluster.spec.sentinel_count:
            checked = replace(self.state, old_files=())
            await self.record(checked.stored)
            self._shared.state = checked

    async def note_data_loaded(self) -> None:
        """Record that the cluster has its seed data, if the command has repeated that interrupted work."""
        if Condition.LOADING in self.admission.repeats:
            await self.record(replace(self.stored, loading=None))

    async def finish_other_work(self) -> list[InjectedFault]:
        """End the faults that the table says this command has to end first, and return them."""
        conditions = self.admission.finish_first
        return await self._end([fault for fault in self.stored.faults if KINDS[fault.kind].condition in conditions])

    async def end_faults_of(self, nodes: Collection[str]) -> None:
        """End the faults that only these nodes have, before their servers are started or restarted."""
        await self._end([fault for fault in self.stored.faults if set(fault.nodes) <= set(nodes)])

    async def _end(self, faults: list[InjectedFault]) -> list[InjectedFault]:
        cluster = self.deployment
        if not faults or not isinstance(cluster, ManagedDeployment):
            return []
        async with cluster.clients() as clients:
            # Newer faults end first. So nodes answer again before they get their oldest settings back.
            for fault in sorted(faults, key=lambda fault: (KINDS[fault.kind].ends_first, fault.at), reverse=True):
                await KINDS[fault.kind](cluster, clients).undo(fault)
        await self.record(replace(self.stored, faults=tuple(each for each in self.stored.faults if each not in faults)))
        return faults

    async def final_state(self) -> ClusterState:
        """Return the state at the end of the command. A step such as a restart may have ended a fault."""
        if self.state.lasting or self.stored.faults:
            cluster = await self.deployment.refreshed()
            self._shared.state = await read_state(cluster)
            await self._record_checked_state(cluster)
        return self.state

    # The check for lost keys.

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
        """Do step 5."""
        if self.key_proof is not None:
            try:
                await self.key_proof.check(self.deployment)
            finally:
                self.key_proof.warn_of_evictions(self.reporter)

    async def warn_of_keys(self, failure: BootstrapError) -> None:
        """Do step 5 after a command has failed. Its next run could not tell any more what was lost."""
        try:
            await self.prove_keys()
        except BootstrapError as error:
            # If the nodes cannot be asked, the command's own error says why.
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
    """Provide the context of a command that changes a cluster. Raises `Conflict` if the command may not begin."""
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
