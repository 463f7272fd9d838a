"""Protects data files when servers start, in every mode. The rules are in `reconcile/rules/choose_primary.py`."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import PurePosixPath

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.doctor.rules.exit_causes import UNREADABLE_DATA
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.nodes.binary_compat import check_binary
from valkey_bootstrap.operations.nodes.data_files import inspect_data
from valkey_bootstrap.operations.observe.liveness import read_exit_causes
from valkey_bootstrap.planning.server_config import DATA_DIR, empty_data_files, persistence_disabled
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, files_to_keep
from valkey_bootstrap.reconcile.rules.data_files import DataFiles

_SHUTDOWN_LINE = "is now ready to exit"
"""The last line that a server logs in a shutdown, after it has synced its AOF."""


async def recreate_containers(ctx: ManagedContext, names: Iterable[str]) -> None:
    """Create the containers that were removed without their volumes, whose files would otherwise seem to be lost."""
    cluster = ctx.deployment
    record = cluster.record
    removed = [name for name in names if name in record.with_files and name not in record.programs]
    # During an upgrade, a node with a new container would count as upgraded.
    if record.network is None or record.upgrading or not removed:
        return
    plan = await ctx.load_plan()
    await check_binary(plan, removed, record, cluster.runtime, ctx.clients, ctx.reporter)
    nodes = [node for node in plan.nodes if node.name in removed]
    await run_concurrently(partial(cluster.runtime.provide, cluster.name, node) for node in nodes)


async def with_data_files(
    cluster: ManagedDeployment, shard: ShardState, members: Iterable[str], starting: Collection[str]
) -> ShardState:
    """Add the data files that the rules need. Others are not read, since each read from a container takes time."""
    last = shard.last_primary
    if shard.is_up_to_date(last):
        members = [] if shard.aof_enabled else [name for name in members if name in starting]
    if not shard.aof_enabled:
        members = [name for name in members if not shard.is_up_to_date(name)]
    inspected = await inspect_data(
        cluster.runtime, cluster.record, [name for name in members if name not in shard.files]
    )
    files = {**shard.files, **inspected}
    has_rivals = shard.aof_enabled and last not in shard.responding and len(files) > 1
    log = await cluster.runtime.logs(cluster.name, last, tail=1) if has_rivals else ""
    return replace(shard, files=files, has_crashed=bool(log) and _SHUTDOWN_LINE not in log)


async def back_up_divergent_files(
    ctx: ManagedContext, shard: ShardState, primary: str, starting: Collection[str]
) -> None:
    """Back up the data files that may contain writes the chosen primary lacks, and warn about them."""
    shard = replace(shard, was_killed=shard.last_primary in ctx.killed)
    for name in files_to_keep(shard, primary, starting):
        location = await copy_data_files(ctx.deployment, name, shard.files[name])
        kind = "AOF" if shard.aof_enabled else "snapshot"
        is_shorter = shard.files_of(primary).continues(shard.files[name])
        reason = f"since {name} lacks the last writes" if is_shorter else f"but {name} may have other writes"
        ctx.reporter.warn(f"using the data from {primary}, {reason}: its {kind} is kept as {location}")
    files = shard.files_of(primary)
    loads_snapshot = primary in starting and primary not in ctx.running and files.has_data
    if persistence_disabled(shard.settings) and loads_snapshot and files.written_at:
        saved = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(files.written_at))
        ctx.reporter.warn(f"{primary} does not save on shutdown, so it is starting from its snapshot taken at {saved}")


async def copy_data_files(cluster: ManagedDeployment, node: str, files: DataFiles) -> str:
    """Copy an RDB snapshot or an AOF directory within the node's directory. Return its location, for a message."""
    prefix = f"kept-{int(files.written_at)}-"
    for path in files.paths:
        content = await cluster.runtime.read(cluster.name, node, path)
        await cluster.runtime.put(cluster.name, node, {prefix + path: content})
    backup = prefix + PurePosixPath(files.paths[0]).parts[0]
    if cluster.record.folder:
        return str(PurePosixPath(cluster.record.folder, node, backup))
    return f"{DATA_DIR}/{backup} in its container"


async def start_skipping_corrupt(
    ctx: ManagedContext, names: Sequence[str], start: Callable[[Sequence[str]], Awaitable[None]]
) -> dict[str, NodeFailed]:
    """Start servers. Return those that cannot read their data files, each with the error that contains its log."""
    corrupt: dict[str, NodeFailed] = {}
    while True:
        try:
            await start([name for name in names if name not in corrupt])
        except NodeFailed as error:
            if not error.code.startswith("server-"):
                raise
            causes = await read_exit_causes(ctx.deployment.runtime, ctx.deployment.name, error.nodes)
            unreadable = [name for name, cause in causes.items() if cause.name == UNREADABLE_DATA]
            if not unreadable:
                raise
            ctx.running.difference_update(unreadable)
            corrupt |= dict.fromkeys(unreadable, error)
        else:
            return corrupt


async def write_empty_data_files(ctx: ManagedContext, names: Iterable[str]) -> None:
    """Write empty data files, so that the servers start without keys. A corrupt AOF is kept next to the new one."""
    for name in names:
        await ctx.deployment.runtime.put(ctx.deployment.name, name, empty_data_files(ctx.plan.spec.settings))
