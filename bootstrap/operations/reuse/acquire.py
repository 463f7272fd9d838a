"""Implements ``--valkey-reuse``: a session adopts a kept cluster, resets it, and releases it at the end.

An idle kept cluster is an orphan. A session becomes its owner under the cluster's lock, so no two sessions share one.
A kept cluster is never repaired: unless it is healthy and has its original fingerprint, it is replaced.
"""

from __future__ import annotations

from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import anyio

from valkey_bootstrap import clock
from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import BootstrapError, Conflict
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.lifecycle.create_checks import CreateOptions
from valkey_bootstrap.operations.lifecycle.create_result import CreateResult
from valkey_bootstrap.operations.lifecycle.reset import are_all_running, reset
from valkey_bootstrap.operations.plan_inputs import prepare_resources, survey
from valkey_bootstrap.operations.reuse.fingerprint import compute_fingerprint
from valkey_bootstrap.operations.reuse.prune import Pruner
from valkey_bootstrap.operations.reuse.request import ReuseRequest
from valkey_bootstrap.operations.security.auth_check import warn_if_open
from valkey_bootstrap.operations.security.protection import open_deployment, with_default_user
from valkey_bootstrap.operations.state.locking import acquire_cluster_lock
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.deployment import Access, Deployment, ManagedDeployment, find_record, require_managed
from valkey_bootstrap.runtimes import choose_runtime
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.runtimes.owners import owner_info
from valkey_bootstrap.runtimes.stored_state import StoredState

if TYPE_CHECKING:
    from valkey_bootstrap.operations.transfer.source_summary import SourceData

_FINGERPRINT_FILE = "fingerprint"

_CLEAR_STATISTICS = (
    ("CONFIG", "RESETSTAT"), ("SLOWLOG", "RESET"), ("LATENCY", "RESET"), ("ACL", "LOG", "RESET"),
    ("COMMANDLOG", "RESET", "large-request"), ("COMMANDLOG", "RESET", "large-reply"),
)  # fmt: skip
"""Errors are ignored, since only Valkey 8.1 and newer has `COMMANDLOG`."""


async def reuse_or_create(
    spec: ClusterSpec, access: Access, options: CreateOptions, request: ReuseRequest, pruner: Pruner
) -> CreateResult | None:
    """Return a kept cluster that equals a new one. Return None if all its copies are in use."""
    spec = with_default_user(spec, options.login)
    spec.check()
    runtime = (await choose_runtime(spec, owner=options.owner)).runtime
    data = None
    if options.sources is not None:
        # A missing file fails here, and costs no cluster.
        data = await options.sources.read(Reporter(spec.name, None), options.timeout)
    await pruner.make_room(spec, request, runtime.kind)
    for name in request.names(runtime.kind):
        kept = _KeptCluster(replace(spec, name=name), access, options, request, runtime, data, Reporter(name, None))
        result = await kept.acquire()
        if result is not None:
            return result
    return None


async def release(deployment: Deployment, owner_pid: int) -> bool:
    """Mark a kept cluster as idle, and return whether it still exists.

    Its owner exits soon, but a session in another container could not tell.
    """
    runtime = require_managed(deployment).runtime
    record = await find_record(deployment.name, runtime)
    if record is None:
        return False
    # No other session can adopt the cluster while this one owns it, so that needs no lock.
    if not record.orphan and record.owner["pid"] == owner_pid:
        await runtime.store_owner(record.name, {**record.owner, "released": True})
    return True


@dataclass(frozen=True, slots=True)
class _KeptCluster:
    """One copy of a kept cluster, which need not exist yet."""

    spec: ClusterSpec
    access: Access
    options: CreateOptions
    request: ReuseRequest
    runtime: Runtime
    data: SourceData | None
    reporter: Reporter

    async def acquire(self) -> CreateResult | None:
        """Create, reuse or replace the cluster. Return None if another session or command is using it."""
        name = self.spec.name
        async with AsyncExitStack() as stack:
            try:
                # While this session holds the lock, the commands of a test that uses the cluster would fail as busy.
                if _is_in_use(await find_record(name, self.runtime)):
                    return None
                await stack.enter_async_context(self.runtime.claim(name))
                record = await find_record(name, self.runtime)
            except Conflict:
                return None
            if record is None:
                return await self._create()
            if _is_in_use(record):
                return None
            await self.runtime.store_owner(name, self._owner())
        await self.runtime.fetch(None, self.reporter)
        result = None
        try:
            result = await self._reset_if_unchanged(record)
        except BootstrapError as error:
            # If any other cause is not in the old cluster, the new one reports it.
            if await self._is_invalid_seed_data(error):
                raise
        return result or await self._replace()

    async def _is_invalid_seed_data(self, error: BootstrapError) -> bool:
        """Return whether a reset refused the seed data. It records the sources after it has checked them."""
        if self.data is None or error.code not in ("bad-source", "refused"):
            return False
        record = await find_record(self.spec.name, self.runtime)
        return record is not None and record.state.loading is None

    def _owner(self) -> dict[str, Any]:
        return owner_info(self.options.owner) | {"since": clock.now().isoformat(), "requester": self.request.requester}

    async def _create(self) -> CreateResult:
        """Create the cluster, and store its fingerprint. The caller holds the lock."""
        from valkey_bootstrap.operations.lifecycle.create import create_locked

        result = await create_locked(self.spec, self.access, self.runtime, self.reporter, self.options)
        await self.runtime.store_owner(self.spec.name, self._owner())
        async with result.deployment.all_clients() as clients:
            fingerprint = await compute_fingerprint(
                self.request.key, result.deployment, result.plan, self.data, clients
            )
        if fingerprint is not None:
            await self.runtime.store_secrets(self.spec.name, {_FINGERPRINT_FILE: fingerprint})
        return result

    async def _replace(self) -> CreateResult:
        from valkey_bootstrap.operations.lifecycle.delete import delete_locked

        deadline = anyio.current_time() + self.options.timeout
        async with acquire_cluster_lock(self.runtime, self.spec.name, until=deadline):
            await delete_locked(self.runtime, self.spec.name, self.reporter)
            return await self._create()

    async def _reset_if_unchanged(self, record: Record) -> CreateResult | None:
        if not _is_running_undisturbed(record):
            return None
        cluster = await open_deployment(record, self.runtime, self.access)
        plan = await self._plan_with_current_server(cluster)
        secrets = await self.runtime.stored_secrets(record.name)
        async with cluster.all_clients() as clients:
            if not cluster.topology.check_converged(await clients.poll()).healthy:
                return None
            fingerprint = await compute_fingerprint(self.request.key, cluster, plan, self.data, clients)
            if fingerprint is None or fingerprint != secrets.files.get(_FINGERPRINT_FILE):
                return None
            await run_per_node(cluster.addresses, lambda name: clients.run(name, *_CLEAR_STATISTICS))
        return await self._reset(cluster, plan)

    async def _plan_with_current_server(self, cluster: ManagedDeployment) -> Plan:
        """Return the plan of the recorded nodes, with the binary or image that a new cluster would get."""
        site = await survey(cluster.spec, self.runtime, None)
        plan = build_plan(cluster.spec, site, retained=cluster.record.kept)
        return await prepare_resources(plan, self.runtime)

    async def _reset(self, cluster: ManagedDeployment, plan: Plan) -> CreateResult:
        sources = self.options.sources
        deployment = await reset(cluster, plan, self.reporter, timeout=self.options.timeout, sources=sources)
        async with deployment.all_clients() as clients:
            views = await clients.poll()
        return CreateResult(
            deployment,
            plan,
            views,
            made=False,
            changed=True,
            seconds=self.reporter.elapsed,
            timeline=self.reporter.timeline,
            sources=sources,
            unprotected=await warn_if_open(deployment, views, self.reporter),
        )


def _is_in_use(record: Record | None) -> bool:
    return record is not None and not record.orphan


def _is_running_undisturbed(record: Record) -> bool:
    """Return whether all servers run, without a fault or an unfinished command."""
    return are_all_running(record) and record.underway is None and record.state == StoredState()
