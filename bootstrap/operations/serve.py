"""Runs a cluster of local processes in the foreground: starts it, monitors it, and stops it on exit."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from typing import NoReturn

import anyio

from valkey_bootstrap.concurrency import run_shielded
from valkey_bootstrap.errors import Conflict, NodeFailed, NotConverged
from valkey_bootstrap.events import Observer, Reporter
from valkey_bootstrap.operations.context import (
    DEFAULT_TIMEOUT,
    Deadline,
    ManagedContext,
    OperationContext,
    begin_operation,
)
from valkey_bootstrap.operations.drivers.dispatch import start_if_stopped, stop_nodes
from valkey_bootstrap.operations.lifecycle.create import CreateOptions, create
from valkey_bootstrap.operations.lifecycle.create_result import CreateResult
from valkey_bootstrap.operations.lifecycle.start import start
from valkey_bootstrap.operations.maintain.config_checks import NewSettings, weigh
from valkey_bootstrap.operations.nodes.unsaved_users import warn_of_lost_users
from valkey_bootstrap.operations.plan_inputs import plan_with, prepared, refuse_differences
from valkey_bootstrap.operations.security.protection import open_deployment, with_stored_login
from valkey_bootstrap.operations.state.cluster_state import read_state
from valkey_bootstrap.operations.state.table import Condition, Intent
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.config_risks import as_flags, costs_of_start
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.secret_values import SecretValues
from valkey_bootstrap.planning.settings import FILE_SETTINGS, as_servers_read, refuse_unwritable, usual_name
from valkey_bootstrap.planning.spec import SPEC_FLAGS, ClusterSpec
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.deployment import (
    Access,
    Deployment,
    ManagedDeployment,
    existing_record,
    managed,
    record_of,
)
from valkey_bootstrap.reconcile.probe import check_health
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.runtimes import choose_runtime
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.runtimes.daemons import reap_orphans
from valkey_bootstrap.runtimes.records import differences, identity

_SHAPE = frozenset({"nodes", "replicas", "extra_replica_of"})
"""Fields that apply only to a new cluster: `scale` may have changed them, but a container keeps its arguments."""

_STORAGE = FILE_SETTINGS | {"appendonly"}

POLL_SECONDS = 1.0
"""The interval between polls of the cluster. A poll of six nodes takes about 7 ms of CPU time."""


@asynccontextmanager
async def served(
    spec: ClusterSpec, access: Access, *, observer: Observer | None, options: CreateOptions
) -> AsyncIterator[CreateResult]:
    """Create or restart a cluster for the duration of the block. On exit, stop its servers and keep their data.

    A restarted cluster keeps its node count, and takes the announced host, the modules and the settings from `spec`. An
    interrupted upgrade is finished. After an interrupted topology change, the servers are only started as recorded, so
    that the change can be finished. If only some servers can be started, a warning explains why. The servers are
    stopped concurrently, even while another command is working on the cluster.
    """
    runtime = (await choose_runtime(spec)).runtime
    async with AsyncExitStack() as stack:
        try:
            # Another container with the same volume sees this lock, but not these processes. Without the lock, the
            # servers of both would write to the same files.
            await stack.enter_async_context(runtime.claim(f"{spec.name}.serve"))
        except Conflict as error:
            message = f'another `serve` runs the cluster "{spec.name}", perhaps in a container with the same volume'
            hint = "end it first, or give this cluster another name or volume"
            raise Conflict(message, code="busy", hint=hint) from error
        reporter = Reporter(spec.name, observer)
        async with runtime.claim(spec.name):
            record = await record_of(spec.name, runtime)
            if record:
                options = _keep_shape(spec, record, reporter, options)
            if record and not (record.running or record.underway):
                await _reconfigure(spec, await open_deployment(record, runtime, access), reporter, options)
        spared = record.running if record else frozenset[str]()
        try:
            made = await _bring_up(spec, record, runtime, access, observer, options)
            spared = frozenset()
            yield made
        finally:
            await run_shielded(lambda: _stop_others(spared, runtime, access, reporter))


async def _bring_up(
    spec: ClusterSpec,
    record: Record | None,
    runtime: Runtime,
    access: Access,
    observer: Observer | None,
    options: CreateOptions,
) -> CreateResult:
    reporter = Reporter(spec.name, observer)
    try:
        if record is None or record.underway is None:
            return await create(spec, access, runtime=runtime, observer=observer, options=options)
        cluster = await open_deployment(record, runtime, access)
        async with begin_operation(cluster, Intent("serve"), reporter, timeout=options.timeout) as ctx:
            upgrades_first = Condition.UPGRADING in ctx.admission.finish_first
            if not upgrades_first:
                await _start_as_recorded(ctx)
        if upgrades_first:
            from valkey_bootstrap.operations.maintain.upgrade import finish_upgrade

            # The old binary may be unable to read the files of nodes that are already upgraded.
            await finish_upgrade(ctx.deployment, reporter, timeout=options.timeout)
            return await start(cluster, observer, timeout=options.timeout)
    except (NodeFailed, NotConverged) as error:
        # Keep the running servers up, so that users can diagnose and repair the problem. Some servers may only need
        # more time to load their data.
        if record is None or not (await existing_record(spec.name, runtime)).running:
            raise
        reporter.warn(f"{error.message}; see why: `valkey-bootstrap doctor {spec.name}`")
    return await _as_it_is(spec.name, runtime, access, reporter)


async def _stop_others(spared: frozenset[str], runtime: Runtime, access: Access, reporter: Reporter) -> None:
    record = await record_of(reporter.cluster, runtime)
    if record:
        running = [node.name for node in record.nodes if node.name in record.running - spared]
        cluster = await open_deployment(record, runtime, access)
        ctx = OperationContext(cluster, reporter, Deadline.after(DEFAULT_TIMEOUT))
        async with ctx.connected():
            try:
                await warn_of_lost_users(cluster, ctx.clients.only(running), reporter)
            finally:
                await stop_nodes(ctx, running)


def _keep_shape(spec: ClusterSpec, record: Record, reporter: Reporter, options: CreateOptions) -> CreateOptions:
    """Return options that preserve the topology of an existing cluster. Warn if the user requests a different one."""
    given = frozenset(SPEC_FLAGS) if options.given is None else options.given
    if not record.underway:
        _warn_of_other_shape(spec, record, given & _SHAPE, reporter)
    return replace(options, given=given - _SHAPE)


def _warn_of_other_shape(spec: ClusterSpec, record: Record, fields: frozenset[str], reporter: Reporter) -> None:
    differing = differences(spec, record, fields)
    if differing:
        flags = " and ".join(SPEC_FLAGS[name] for name in differing)
        nodes = plural(record.spec["nodes"], "node")
        reporter.warn(f"the cluster keeps its {nodes}: {flags} counted only when it was created")


async def _reconfigure(
    spec: ClusterSpec, cluster: ManagedDeployment, reporter: Reporter, options: CreateOptions
) -> None:
    """Record the values that may change on each start: the announced host, the modules and most settings."""
    record = cluster.record
    runtime = cluster.runtime
    old = cluster.spec
    values = SecretValues.of((await runtime.stored_secrets(cluster.name)).files)
    spec = values.conceal_spec(spec, record.spec)
    settings = {key: value for key, value in spec.settings.items() if key not in _STORAGE}
    settings |= {key: value for key, value in old.settings.items() if key in _STORAGE}
    new = replace(old, announce_host=spec.announce_host, modules=spec.modules, settings=settings)
    if spec.mode == old.mode:
        new = replace(new, sentinel_settings=spec.sentinel_settings)
    try:
        refuse_differences(spec, replace(record, spec=identity(new)), options.given)
    except Conflict as error:
        error.hint = f"use the old values; or delete the cluster with its data: `valkey-bootstrap delete {spec.name}`"
        raise
    await _weigh_settings(cluster, new, reporter, options.timeout)
    if new == old:
        return
    await runtime.store_secrets(cluster.name, values.files)
    nodes = record.nodes
    if new.announce_host != old.announce_host:
        nodes = tuple(replace(node, addresses=replace(node.addresses, announced=None)) for node in nodes)
    await runtime.amend(build_plan(new, await runtime.survey(record), kept=replace(record.kept, nodes=nodes)))


async def _weigh_settings(cluster: ManagedDeployment, new: ClusterSpec, reporter: Reporter, timeout: float) -> None:
    """Check the risks of the settings that changed since the last start. Unchanged settings only cause warnings."""
    old_values = as_servers_read(cluster.spec.settings)
    new_values = as_servers_read(new.settings)
    kept = [key for key in new.settings if new_values[usual_name(key)] == old_values.get(usual_name(key))]
    given = {key: value for key, value in new.settings.items() if key not in kept}
    unset = [key for key in cluster.spec.settings if usual_name(key) not in new_values]
    if given or unset:
        refuse_unwritable(given)
        ctx = OperationContext(cluster, reporter, Deadline.after(timeout))
        async with ctx.connected():
            await weigh(ctx, NewSettings(given, unset, new.modules, as_flags))
    for cost in costs_of_start(new, kept):
        reporter.warn(cost.with_advice(as_flags))


async def _start_as_recorded(ctx: ManagedContext) -> None:
    """Start the servers of a cluster whose last change was interrupted. The command that finishes it needs them."""
    cluster = ctx.deployment
    plan = await prepared(await plan_with(cluster), cluster.runtime)
    await ctx.finish_other_work()
    await start_if_stopped(ctx.with_plan(plan).for_step())


async def _as_it_is(name: str, runtime: Runtime, access: Access, reporter: Reporter) -> CreateResult:
    """Return the result for a cluster that has running servers, but may not be ready."""
    record = await existing_record(name, runtime)
    deployment = await open_deployment(record, runtime, access)
    plan = await plan_with(deployment)
    async with deployment.all_clients() as clients:
        views = await clients.poll_patiently()
    return CreateResult(
        deployment,
        plan,
        views,
        made=False,
        changed=True,
        seconds=reporter.elapsed,
        timeline=reporter.timeline,
        proven=False,
        state=await read_state(deployment),
    )


@dataclass(frozen=True, slots=True)
class Poll:
    """The result of one poll of a running cluster.

    `exited` names the nodes that are not running. `problem` explains why clients cannot write to every slot, or is "".
    """

    nodes: tuple[Node, ...]
    ended: tuple[str, ...]
    problem: str


async def watch(deployment: Deployment, report: Callable[[Poll], None]) -> NoReturn:
    """Poll a cluster every second over persistent connections, until none of its servers is running."""
    runtime = managed(deployment).runtime
    before: Views = {}
    while True:
        async with deployment.all_clients() as clients:
            while True:
                reap_orphans()
                record = await _running_record(deployment.name, runtime)
                # Other commands may have added nodes, or changed the password.
                latest = await with_stored_login(ManagedDeployment.of(record, runtime, deployment.access))
                if (latest.addresses, latest.access) != (deployment.addresses, deployment.access):
                    break
                health = await check_health(clients)
                problem = deployment.topology.unserved(health.views, health.refusals, before)
                before = health.views
                ended = tuple(node.name for node in record.nodes if node.name not in record.running)
                report(Poll(latest.nodes, ended, problem))
                await anyio.sleep(POLL_SECONDS)
        deployment = latest


async def _running_record(name: str, runtime: Runtime) -> Record:
    """Return the record of a cluster. Raises `NodeFailed` if none of its servers is running."""
    while True:
        record = await record_of(name, runtime)
        if record is not None and record.running:
            return record
        try:
            # A command that restarts the only server holds the lock until that server is running again.
            async with runtime.claim(name):
                record = await record_of(name, runtime)
        except Conflict:
            await anyio.sleep(POLL_SECONDS)
            continue
        if record is None:
            raise NodeFailed(f'the cluster "{name}" was deleted', code="removed")
        if not record.running:
            raise NodeFailed(
                f'all servers of "{name}" have ended',
                code="not-running",
                hint="run the same command again, or start the container again",
            )
