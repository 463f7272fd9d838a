"""Creates a cluster and proves that it is ready. An existing cluster is completed, started or verified instead."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

import anyio
import anyio.lowlevel

from valkey_bootstrap.concurrency import to_the_end
from valkey_bootstrap.errors import Conflict, PortTaken, Taken
from valkey_bootstrap.events import FLOOR, Observer, Reporter
from valkey_bootstrap.operations.forming.created import Created, announce_plan
from valkey_bootstrap.operations.forming.formation import Deadline, Formation, form_and_prove
from valkey_bootstrap.operations.forming.plans import plan_here, prepared
from valkey_bootstrap.operations.lifecycle.delete import delete_claimed, delete_temporary
from valkey_bootstrap.operations.lifecycle.rollback import rollback
from valkey_bootstrap.operations.security.protection import (
    Certificates,
    Login,
    certify,
    check_own_certificate,
    credentials_of,
    has_new_certificate,
    open_deployment,
    protect,
    server_files,
    use_new_password,
    with_user,
)
from valkey_bootstrap.operations.servers.liveness import watching
from valkey_bootstrap.operations.servers.new_certificates import renew
from valkey_bootstrap.operations.servers.starting import start_nodes
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.deployment import FILLING_FILE, Access, Managed, existing_record, record_of
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.runtimes import choose_runtime
from valkey_bootstrap.runtimes.base import Record, Runtime, Secrets

if TYPE_CHECKING:
    from valkey_bootstrap.operations.transfer.sources import Data, Sources

PORT_TRIES = 5
"""How many times a creation is tried if another program takes a planned port or the planned subnet first."""


@dataclass(frozen=True, slots=True)
class CreateOptions:
    """The options of a creation that are not part of the cluster's specification.

    Args:
        timeout: seconds that the creation may take. Fetching an image does not count.
        retain: keep what was created if the creation fails or is interrupted.
        owner: the id of the process that the cluster belongs to. The cluster is an orphan when that process has ended.
            An orphan of this name is deleted first. None for a cluster that stays: it takes over an orphan.
        login: the password or ACL file that protects the cluster.
        given: the fields of the specification that the user gave. An existing cluster is compared with these only. None
            compares all.
        certificates: the certificates to use if `ClusterSpec.tls` is set. None uses those that are stored for the
            cluster, or creates new ones.
        sources: the data that a new cluster gets before it counts as ready.
    """

    timeout: float = 60.0
    retain: bool = False
    owner: int | None = None
    login: Login = field(default_factory=Login)
    certificates: Certificates | None = None
    given: frozenset[str] | None = None
    sources: Sources | None = None


async def create(
    spec: ClusterSpec,
    access: Access,
    *,
    runtime: Runtime | None = None,
    observer: Observer | None = None,
    options: CreateOptions | None = None,
) -> Created:
    """Create a cluster, continue an interrupted creation, start a stopped cluster, or verify a healthy one."""
    options = options or CreateOptions()
    spec = with_user(spec, options.login)
    spec.check()
    reporter = Reporter(spec.name, observer)
    if runtime is None:
        choice = await choose_runtime(spec, owner=options.owner)
        runtime = choice.runtime
        if choice.reason:
            reporter.emit("note.made", message=choice.reason)
    made: Created | None = None
    try:
        async with runtime.claim(spec.name):
            made = await create_claimed(spec, access, runtime, reporter, options)
        await anyio.lowlevel.checkpoint()
    except BaseException:
        if made is not None and made.made and not options.retain:
            # The call was cancelled while it released the claim. The caller never learns of the new cluster.
            reporter.mention("rollback.started", reason="interrupted")
            await to_the_end(partial(delete_temporary, made.deployment))
            reporter.mention("rollback.finished", left=(), logs="")
        raise
    return made


async def create_claimed(
    spec: ClusterSpec, access: Access, runtime: Runtime, reporter: Reporter, options: CreateOptions
) -> Created:
    """Do the work of `create`, while the caller holds the claim on the cluster's name."""
    record = await record_of(spec.name, runtime)
    if record is not None and record.orphan and options.owner is not None:
        reporter.emit("note.made", message=f'replacing the cluster "{spec.name}" of a program that was killed')
        await delete_claimed(runtime, spec.name)
        record = None
    # The time that this takes depends on the image registry and the connection, so the deadline begins afterwards.
    await runtime.fetch(record, reporter)
    deadline = Deadline.after(options.timeout)
    return await _Creation(spec, access, runtime, reporter, deadline, options).run(record)


@dataclass(frozen=True, slots=True)
class _Creation:
    """Carries out one call of `create`, while the caller holds the claim on the cluster's name."""

    spec: ClusterSpec
    access: Access
    runtime: Runtime
    reporter: Reporter
    deadline: Deadline
    options: CreateOptions

    async def run(self, record: Record | None) -> Created:
        """Create the cluster. If another program takes a planned port or subnet first, make a new plan."""
        busy: dict[int, str] = {}
        for _ in range(PORT_TRIES - 1):
            try:
                return await self._try(record, busy)
            except Taken as error:
                # An existing cluster keeps its ports and subnet, and ports that the user chose are not replaced.
                if record := await record_of(self.spec.name, self.runtime):
                    if isinstance(error, PortTaken) and error.ports.keys() <= _own_ports(record):
                        # The cluster's own servers use these ports: a killed command started them a moment ago. The
                        # next try finds them running.
                        continue
                    raise
                if isinstance(error, PortTaken):
                    if isinstance(self.spec.base_port, int):
                        raise
                    # The next survey may miss them again: it does not see all programs on the engine's machine.
                    busy |= error.ports
                self.reporter.emit("note.made", message=f"{error.message}: taking another one")
        return await self._try(record, busy)

    async def _try(self, record: Record | None, busy: Mapping[int, str]) -> Created:
        spec, runtime, reporter, options = self.spec, self.runtime, self.reporter, self.options
        # A creation that was killed before its first server started begins anew: its password and keys may be missing.
        new, fresh = record is None, record is None or record.blank
        plan = await plan_here(spec, runtime, record, given=options.given, busy=busy)
        stored = await runtime.stored_secrets(spec.name)
        secrets = protect(plan.spec, options.login, options.certificates, stored, exists=not fresh)
        data = await self._missing_data(plan, fresh=fresh, begun=bool(stored.files.get(FILLING_FILE)))
        announce_plan(plan, reporter, exists=not new)
        async with rollback(runtime, spec.name, reporter, made=new, retain=options.retain):
            plan = await self._prepare(plan, record)
            secrets = await certify(secrets, plan.nodes)
            if has_new_certificate(secrets, stored):
                await check_own_certificate(secrets, plan)
            if fresh:
                await runtime.store_secrets(spec.name, {**secrets.files, **({FILLING_FILE: b"yes"} if data else {})})
            access = self.access.with_login(credentials_of(secrets))
            cluster = await open_deployment(await existing_record(spec.name, runtime), runtime, access)
            views, changed = await self._start_and_form(plan, cluster, secrets, None if fresh else stored)
            if data:
                from valkey_bootstrap.operations.transfer.load import fill

                await fill(cluster, data, reporter, timeout=options.timeout)
                await runtime.store_secrets(spec.name, {FILLING_FILE: b""})
            seconds = reporter.elapsed
            # The observer may raise here, too. Then the rollback removes the cluster.
            reporter.emit("cluster.ready", seconds=round(seconds, 3), created=new, **FLOOR)
        return Created(
            cluster, plan, views, new, changed or bool(data), seconds, reporter.timeline, True, options.sources
        )

    async def _missing_data(self, plan: Plan, *, fresh: bool, begun: bool) -> Data | None:
        """Return the checked data that the cluster still has to get. The time for reading it does not count."""
        sources, name = self.options.sources, plan.name
        if sources is None:
            return None
        if not (fresh or begun):
            more = f"`valkey-bootstrap load SOURCE -c {name}`"
            self.reporter.emit("note.made", message=f"the cluster exists, and keeps its data; to add some: {more}")
            return None
        data = await sources.read(self.reporter, self.options.timeout)
        data.refuse_unfit(plan.server, plan.spec.settings, modules=any(node.modules for node in plan.nodes))
        if data.scripts and not fresh:
            message = f'some commands for the data of "{name}" may have run, and must not be repeated'
            raise Conflict(
                message, code="unfinished", hint=f"first delete the cluster: `valkey-bootstrap delete {name}`"
            )
        self.deadline.begin_again()
        return data

    async def _prepare(self, plan: Plan, record: Record | None) -> Plan:
        """Record the cluster, and create its folder or network."""
        if record is None and plan.network is not None:
            name = plan.network.name
            with self.reporter.phase("network", f"Creating network {name}", f"Created network {name}"):
                return await prepared(plan, self.runtime)
        plan = await prepared(plan, self.runtime)
        if record is not None and record.orphan:
            # The user wants to keep the cluster, and `delete --orphans` must not delete it.
            await self.runtime.amend(plan)
        return plan

    async def _start_and_form(
        self, plan: Plan, cluster: Managed, secrets: Secrets, stored: Secrets | None
    ) -> tuple[Views, bool]:
        """Start the servers and form the cluster. Return the views of the last poll, and whether anything was changed.

        `stored` are the files that were stored before this command. None says that none of the servers has ever run.
        """
        record = cluster.record
        async with cluster.clients() as clients:
            formation = Formation(
                plan,
                clients,
                cluster.access,
                self.reporter,
                self.deadline,
                self.runtime.vantages(record),
                managed=True,
                fresh=stored is None,
            )
            if stored is not None:
                await use_new_password(plan.spec, secrets, stored, clients.only(record.running))
                record = await renew(formation, record, self.runtime, secrets, stored)
                # New certificates are stored only after the running servers use them. If this command is killed before
                # that, the next one finds the old certificates and replaces them again.
                await self.runtime.store_secrets(plan.name, secrets.files)
            files = partial(server_files, user=plan.spec.user, secrets=secrets)
            started = await start_nodes(formation, record, self.runtime, files)
            async with watching(plan, self.runtime):
                views, formed = await form_and_prove(formation)
        return views, formed or started > 0


def _own_ports(record: Record) -> set[int]:
    running = [node.addresses for node in record.nodes if node.name in record.running]
    return {port for each in running for port in (each.control.port, each.bus_port)}
