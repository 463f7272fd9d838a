"""Creates a cluster: plan, start, form, verify, load. See `_ClusterCreator.run` for these steps.

An existing cluster goes through the same steps, which start it, complete it or just verify it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING

import anyio
import anyio.lowlevel

from valkey_bootstrap.concurrency import run_shielded
from valkey_bootstrap.errors import Conflict, PortTaken, Taken
from valkey_bootstrap.events import FLOOR, Observer, Reporter
from valkey_bootstrap.operations.context import DEFAULT_TIMEOUT, Deadline, ManagedContext, OperationContext
from valkey_bootstrap.operations.drivers.dispatch import driver_for, start_nodes
from valkey_bootstrap.operations.lifecycle.create_result import CreateResult, announce_plan
from valkey_bootstrap.operations.lifecycle.delete import delete_claimed, delete_temporary
from valkey_bootstrap.operations.lifecycle.rollback import Rollback, rollback
from valkey_bootstrap.operations.nodes.certificate_reload import renew
from valkey_bootstrap.operations.observe.liveness import watching
from valkey_bootstrap.operations.plan_inputs import plan_here, prepared
from valkey_bootstrap.operations.security.auth_check import warn_if_open
from valkey_bootstrap.operations.security.protection import (
    Certificates,
    Login,
    certify,
    check_own_certificate,
    credentials_of,
    has_new_certificate,
    open_deployment,
    protect,
    use_new_password,
    with_saved_users,
    with_user,
)
from valkey_bootstrap.operations.state.cluster_state import loading_command, loading_subject
from valkey_bootstrap.operations.state.table import Condition, Intent
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.secret_values import SecretValues
from valkey_bootstrap.planning.spec import ClusterSpec, given_ports
from valkey_bootstrap.reconcile.deployment import Access, existing_record, record_of
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.runtimes import choose_runtime
from valkey_bootstrap.runtimes.base import Record, Runtime, Secrets

if TYPE_CHECKING:
    from valkey_bootstrap.operations.transfer.source_summary import SourceData
    from valkey_bootstrap.operations.transfer.sources import Sources

PORT_TRIES = 5
"""The maximum number of attempts if another process takes a planned port or the planned subnet first."""


def _never() -> bool:
    return False


@dataclass(frozen=True, slots=True)
class CreateOptions:
    """The options of `create` that are not part of the cluster's specification.

    Args:
        timeout: the time limit in seconds. Pulling an image does not count.
        retain: keep what was created if the creation fails or is interrupted.
        owner: the id of the process that owns the cluster. The cluster becomes an orphan when that process exits. An
            orphan of the same name is deleted first. None creates a persistent cluster, and adopts such an orphan.
        login: the password or ACL file that protects the cluster.
        given: the spec fields that the user set explicitly. An existing cluster is compared on these fields only. None
            compares all fields.
        certificates: the certificates to use if `ClusterSpec.tls` is set. None uses the cluster's stored certificates,
            or creates new ones.
        sources: the seed data, which is loaded before a new cluster counts as ready.
        command: the running command, as named in `POLICY_TABLE`.
        in_use: returns whether clients may have written to the cluster. If so, an interruption does not remove it.
    """

    timeout: float = 60.0
    retain: bool = False
    owner: int | None = None
    login: Login = field(default_factory=Login)
    certificates: Certificates | None = None
    given: frozenset[str] | None = None
    sources: Sources | None = None
    command: str = "create"
    in_use: Callable[[], bool] = field(default=_never)


async def create(
    spec: ClusterSpec,
    access: Access,
    *,
    runtime: Runtime | None = None,
    observer: Observer | None = None,
    options: CreateOptions | None = None,
) -> CreateResult:
    """Create a cluster, continue an interrupted creation, start a stopped cluster, or verify a healthy one."""
    options = options or CreateOptions()
    spec = with_user(spec, options.login)
    spec.check()
    reporter = Reporter(spec.name, observer)
    if runtime is None:
        choice = await choose_runtime(spec, owner=options.owner)
        runtime = choice.runtime
        if choice.reason:
            reporter.emit("note.made", message=choice.reason, important=choice.important)
    result: CreateResult | None = None
    try:
        async with runtime.claim(spec.name):
            result = await create_claimed(spec, access, runtime, reporter, options)
        # Releasing the lock is shielded. A cancellation that arrived meanwhile must be raised inside this block.
        await anyio.lowlevel.checkpoint()
    except BaseException:
        if result is not None and result.made and not (options.retain or options.in_use()):
            # The call was cancelled while releasing the lock, so the caller never learns of the new cluster.
            reporter.mention("rollback.started", reason="interrupted")
            await run_shielded(partial(delete_temporary, result.deployment))
            reporter.mention("rollback.finished", left=(), logs="")
        raise
    return result


async def create_claimed(
    spec: ClusterSpec, access: Access, runtime: Runtime, reporter: Reporter, options: CreateOptions
) -> CreateResult:
    """Implement `create`. The caller must hold the cluster's lock."""
    record = await record_of(spec.name, runtime)
    if record is not None and record.orphan and options.owner is not None:
        reporter.emit("note.made", message=f'replacing the cluster "{spec.name}" of a program that was killed')
        await delete_claimed(runtime, spec.name)
        record = None
    creation = _Creation(spec, access, runtime, reporter, options, Deadline.after(options.timeout))
    ctx = await creation.admit(record) if record else None
    # The pull time depends on the image registry and the connection, so the timeout starts afterwards.
    await runtime.fetch(record, reporter)
    creation.deadline.begin_again()
    return await creation.run_on_free_ports(ctx)


async def plan_creation(
    spec: ClusterSpec, access: Access, runtime: Runtime, record: Record | None, given: frozenset[str]
) -> Plan:
    """Return the plan that `create` would follow on this machine, or raise the error that it would raise."""
    if record is not None:
        cluster = await open_deployment(record, runtime, access)
        ctx = OperationContext(cluster, Reporter(spec.name), Deadline.after(DEFAULT_TIMEOUT), dry_run=True)
        await ctx.admit(Intent("create"))
    values = SecretValues.of((await runtime.stored_secrets(spec.name)).files)
    return await plan_here(values.conceal_spec(spec, record.spec if record else None), runtime, record, given=given)


@dataclass(frozen=True, slots=True)
class _Planned:
    """Everything that `create` determines before it makes any change.

    Args:
        record: the record of the cluster, None if there is none yet.
        fresh: whether no server of the cluster has ever run. Creation then starts from scratch even if there is a
            record: the earlier attempt was killed early, so its password and keys may be missing.
        old_secrets: the secret files that the cluster had before.
        secrets: the secret files that it will have.
        data: the seed data that remains to be loaded.
    """

    plan: Plan
    record: Record | None
    fresh: bool
    old_secrets: Secrets
    secrets: Secrets
    data: SourceData | None

    @property
    def new(self) -> bool:
        return self.record is None


@dataclass(frozen=True, slots=True)
class _Creation:
    """Carries out one call of `create`. The caller holds the cluster's lock.

    The methods take the context of an existing cluster, or None for a new one.
    """

    spec: ClusterSpec
    access: Access
    runtime: Runtime
    reporter: Reporter
    options: CreateOptions
    deadline: Deadline

    async def run(self, ctx: ManagedContext | None, busy_ports: Mapping[int, str]) -> CreateResult:
        """Plan, start, form, verify and load. If a step fails, a new cluster is rolled back."""
        planned = await self._plan(ctx, busy_ports)
        undo = Rollback(made=planned.new, retain=self.options.retain, in_use=self.options.in_use)
        async with rollback(self.runtime, self.spec.name, self.reporter, undo):
            ctx = await self._prepare(ctx, planned)
            driver = driver_for(ctx.deployment)
            async with ctx.connected():
                started = await self._start(ctx, planned)
                async with watching(ctx.plan, self.runtime):
                    formed = await driver.form(ctx)
                    views = await driver.verify(ctx, formed)
            await self._load(ctx, planned)
            changed = started or formed.changed or planned.data is not None
            # The observer may raise here, too. Then the rollback removes the cluster.
            return await self._report(ctx, views, new=planned.new, changed=changed)

    async def admit(self, record: Record) -> ManagedContext:
        """Read the state of an existing cluster. Raises `Conflict` if other work has to be finished first."""
        cluster = await open_deployment(record, self.runtime, self.access)
        subject = loading_subject(await self._source_names())
        ctx = OperationContext(cluster, self.reporter, self.deadline)
        await ctx.admit(Intent(self.options.command, subject))
        return ctx

    async def _source_names(self) -> tuple[str, ...]:
        sources = self.options.sources
        return await sources.full_names() if sources else ()

    async def run_on_free_ports(self, ctx: ManagedContext | None) -> CreateResult:
        """Call `run`. If another process takes a planned port or subnet first, retry with a new plan."""
        busy_ports: dict[int, str] = {}
        for _ in range(PORT_TRIES - 1):
            try:
                return await self.run(ctx, busy_ports)
            except Taken as error:
                record = await record_of(self.spec.name, self.runtime)
                if record is not None:
                    # An existing cluster keeps its ports and subnet. But its own servers may be holding them, if a
                    # killed command has just started them. The next attempt finds them running.
                    if not _taken_by_own_servers(error, record):
                        raise
                    ctx = await self.admit(record)
                    continue
                if isinstance(error, PortTaken):
                    if _user_chose(error.ports, self.spec):
                        raise
                    # The next survey may miss them again: it cannot see all processes on the engine's host.
                    busy_ports |= error.ports
                self.reporter.emit("note.made", message=f"{error.message}: taking another one")
        # The error of the last attempt propagates to the user.
        return await self.run(ctx, busy_ports)

    async def _plan(self, ctx: ManagedContext | None, busy_ports: Mapping[int, str]) -> _Planned:
        """Build the plan, and validate the credentials, the certificates and the seed data. Nothing is changed."""
        options = self.options
        record = ctx.deployment.record if ctx else None
        fresh = record is None or record.blank
        old_secrets = await self.runtime.stored_secrets(self.spec.name)
        values = SecretValues.of(old_secrets.files)
        spec = values.conceal_spec(self.spec, record.spec if record else None)
        plan = await plan_here(spec, self.runtime, record, given=options.given, busy=busy_ports)
        if fresh:
            plan = replace(plan, sources=await self._source_names())
        if spec.allow_eviction:
            # This also applies to an existing cluster, whose seed data may have outgrown its memory.
            plan = replace(plan, spec=replace(plan.spec, allow_eviction=True))
        known = replace(old_secrets, files={**old_secrets.files, **values.files})
        secrets = protect(plan.spec, options.login, options.certificates, known, exists=not fresh)
        if ctx is not None:
            secrets = await with_saved_users(secrets, ctx.deployment)
        half_loaded = ctx is not None and ctx.stored.loading is not None
        data = await self._missing_data(plan, fresh=fresh, half_loaded=half_loaded)
        if data is not None:
            self.deadline.begin_again()  # the time for reading the data does not count
        announce_plan(plan, self.reporter, exists=record is not None)
        return _Planned(plan, record, fresh, old_secrets, secrets, data)

    async def _missing_data(self, plan: Plan, *, fresh: bool, half_loaded: bool) -> SourceData | None:
        """Read and validate the seed data that remains to be loaded, if any."""
        sources = self.options.sources
        if sources is None:
            return None
        if not (fresh or half_loaded):
            more = f"`valkey-bootstrap load SOURCE -c {plan.name}`"
            message = f"the cluster exists, and keeps its data; to add some: {more}"
            self.reporter.emit("note.made", message=message, important=True)
            return None
        from valkey_bootstrap.operations.lifecycle.seed_data import read_for_plan

        data = await read_for_plan(sources, plan, self.runtime, self.reporter, self.options.timeout)
        if data.scripts and not fresh:
            again = loading_command("reset", plan.name, await sources.full_names())
            if self.spec.allow_eviction:
                again += " --allow-eviction"
            raise Conflict(
                f'some commands for the data of "{plan.name}" may have run, and must not be repeated',
                code="unfinished",
                hint=f"delete its keys, and load the data anew: `{again}`",
            )
        return data

    async def _prepare(self, ctx: ManagedContext | None, planned: _Planned) -> ManagedContext:
        """Create what the servers need before they start. Return the context, with the plan and the secrets."""
        plan = await self._record_cluster(planned)
        secrets = await self._issue_secrets(planned, plan)
        ctx = await self._open(ctx, plan, secrets)
        ctx.fresh = planned.fresh
        ctx.secrets = secrets
        await self._record_sources(ctx, planned)
        return ctx

    async def _record_cluster(self, planned: _Planned) -> Plan:
        """Record the cluster, and create its directory or network. Return the plan with its symbols resolved."""
        plan = planned.plan
        if planned.new and plan.network is not None:
            name = plan.network.name
            with self.reporter.phase("network", f"Creating network {name}", f"Created network {name}"):
                return await prepared(plan, self.runtime)
        plan = await prepared(plan, self.runtime)
        record = planned.record
        if record is None:
            return plan
        has_other_sources = plan.sources not in (None, record.sources)
        # An orphan loses its owner: the user wants to keep it, and `delete --orphans` must not delete it.
        if record.orphan or has_other_sources or plan.spec.allow_eviction != record.allow_eviction:
            await self.runtime.amend(plan)
        return plan

    async def _issue_secrets(self, planned: _Planned, plan: Plan) -> Secrets:
        """Return the secrets with a valid certificate for each node. For a fresh cluster, store them immediately."""
        secrets = await certify(planned.secrets, plan.nodes)
        if has_new_certificate(secrets, planned.old_secrets):
            await check_own_certificate(secrets, plan)
        if planned.fresh:
            await self.runtime.store_secrets(plan.name, secrets.files)
        return secrets

    async def _open(self, ctx: ManagedContext | None, plan: Plan, secrets: Secrets) -> ManagedContext:
        """Return a context with the cluster's current record, and the credentials from these secrets."""
        record = await existing_record(self.spec.name, self.runtime)
        cluster = await open_deployment(record, self.runtime, self.access.with_login(credentials_of(secrets)))
        if ctx is None:
            return OperationContext(cluster, self.reporter, self.deadline).with_plan(plan)
        await ctx.switch_to(cluster)
        return ctx.with_plan(plan)

    async def _record_sources(self, ctx: ManagedContext, planned: _Planned) -> None:
        """Record the sources before any server starts, so that a killed creation is never reported as ready."""
        sources = self.options.sources
        if sources is not None and planned.fresh:
            await ctx.record(replace(ctx.stored, loading=await sources.full_names()))

    async def _start(self, ctx: ManagedContext, planned: _Planned) -> bool:
        """Update the running servers, and start the others. Return whether any were started."""
        plan = ctx.plan
        if not ctx.fresh:
            secrets = await ctx.load_secrets()
            await use_new_password(plan.spec, secrets, planned.old_secrets, ctx.clients.only(ctx.running))
            await renew(ctx, secrets, planned.old_secrets)
            # New certificates are stored only after the running servers use them. If this command is killed before
            # that, the next one finds the old certificates and replaces them again.
            await self.runtime.store_secrets(plan.name, secrets.files)
            ctx.secrets = secrets  # `reload_certificates` may have cleared them
        await ctx.finish_other_work()
        return await start_nodes(ctx) > 0

    async def _load(self, ctx: ManagedContext, planned: _Planned) -> None:
        if planned.data is None or self.options.sources is None:
            return
        from valkey_bootstrap.operations.transfer.load import LoadOptions, fill

        how = LoadOptions(
            self.options.timeout,
            allow_eviction=planned.plan.spec.allow_eviction,
            disposable=planned.new and not self.options.retain,
            first_data=True,
        )
        await fill(ctx.deployment, planned.data, self.reporter, how)
        self.options.sources.was_loaded = True
        if planned.fresh:
            await ctx.record(replace(ctx.stored, loading=None))
        else:
            await ctx.note_data_loaded()

    async def _report(self, ctx: ManagedContext, views: Views, *, new: bool, changed: bool) -> CreateResult:
        """Report that the cluster is ready, unless seed data is still missing. Return the result."""
        await ctx.prove_keys()
        unprotected = await warn_if_open(ctx.deployment, views, self.reporter)
        state = await ctx.final_state()
        ready = not state.has(Condition.LOADING)
        seconds = self.reporter.elapsed
        if ready:
            self.reporter.emit("cluster.ready", seconds=round(seconds, 3), created=new, **FLOOR)
        return CreateResult(
            ctx.deployment,
            ctx.plan,
            views,
            made=new,
            changed=changed,
            seconds=seconds,
            timeline=self.reporter.timeline,
            proven=ready,
            sources=self.options.sources,
            state=state,
            unprotected=unprotected,
        )


def _user_chose(ports: Collection[int], spec: ClusterSpec) -> bool:
    """Return whether the user specified one of these ports, or the ports of all nodes."""
    given = given_ports(spec)
    if len(given) == spec.nodes + spec.sentinel_count:
        return True
    return not given.isdisjoint(ports)


def _taken_by_own_servers(error: Taken, record: Record) -> bool:
    running = [node.addresses for node in record.nodes if node.name in record.running]
    own_ports = {port for each in running for port in (each.control.port, each.bus_port)}
    return isinstance(error, PortTaken) and error.ports.keys() <= own_ports
