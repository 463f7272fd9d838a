"""Starts the stopped servers of a managed cluster, using the specification in its record."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from valkey_bootstrap.events import Observer, Reporter
from valkey_bootstrap.operations.context import begin_operation
from valkey_bootstrap.operations.drivers.dispatch import driver_for, start_if_stopped
from valkey_bootstrap.operations.lifecycle.create import CreateOptions, create_claimed
from valkey_bootstrap.operations.lifecycle.create_result import CreateResult
from valkey_bootstrap.operations.lookup.find import find_node
from valkey_bootstrap.operations.observe.status import Status, make_status, with_stopped
from valkey_bootstrap.operations.security.protection import open_deployment, own_login
from valkey_bootstrap.operations.state.table import Intent
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.deployment import Deployment, existing_record, managed

NOTHING_GIVEN = frozenset[str]()
"""The user set no spec field explicitly, so an existing cluster keeps all of its recorded values."""


async def start(deployment: Deployment, observer: Observer | None, *, timeout: float) -> CreateResult:
    """Start all stopped servers of a cluster, and verify that the cluster is ready.

    This also completes an interrupted creation, since the record contains the requested specification.
    """
    runtime = managed(deployment).runtime
    name = deployment.name
    async with runtime.claim(name):
        cluster = await managed(deployment).refreshed()
        access = cluster.access
        options = CreateOptions(
            timeout, login=own_login(cluster.spec.user, access), given=NOTHING_GIVEN, command="start"
        )
        created = await create_claimed(ClusterSpec(name=name), access, runtime, Reporter(name, observer), options)
        record = await existing_record(name, runtime)
        # The caller's credentials may differ from the cluster's own.
        return replace(created, deployment=await open_deployment(record, runtime, access))


async def start_some(
    deployment: Deployment, refs: Sequence[str | int], reporter: Reporter, *, timeout: float
) -> Status:
    """Start the selected servers, and wait until they have rejoined the cluster. Other servers may stay stopped."""
    intent = Intent("start --node")
    async with begin_operation(managed(deployment), intent, reporter, timeout=timeout) as ctx:
        cluster = ctx.deployment
        names = {(await find_node(cluster, ref)).name for ref in refs}
        await ctx.load_plan()
        await ctx.end_faults_of(names)
        await start_if_stopped(ctx, names)
        await driver_for(cluster).join(ctx, names)
        views = await with_stopped(cluster, await ctx.all_clients.poll())
        return make_status(cluster, await ctx.final_state(), views)
