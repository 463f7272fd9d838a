"""Protects data files when servers start, in every mode. The rules are in `reconcile/rules/choose_primary.py`."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import PurePosixPath

from valkey_bootstrap.concurrency import run_concurrently, run_on_all_nodes
from valkey_bootstrap.doctor.rules.exit_causes import UNREADABLE_DATA
from valkey_bootstrap.errors import NodeFailed, RuntimeUnavailable
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.nodes.binary_compat import check_binary
from valkey_bootstrap.operations.nodes.data_files import inspect_data
from valkey_bootstrap.operations.observe.liveness import read_exit_causes
from valkey_bootstrap.planning.server_config import (
    CONFIG_FILE,
    DATA_DIR,
    empty_data_files,
    persistence_disabled,
    replicaof_lines,
)
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, files_to_keep
from valkey_bootstrap.reconcile.rules.data_files import DataFiles
from valkey_bootstrap.text import megabytes

_KEPT = "kept-"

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
    ctx: ManagedContext, shards: Mapping[str, ShardState], starting: Collection[str]
) -> None:
    """Back up the data files that may have writes which a shard's chosen primary, its key, lacks. Warn about them."""
    cluster = ctx.deployment
    warnings = []
    async with AsyncExitStack() as copies:
        for primary, shard in shards.items():
            kind = "AOF" if shard.aof_enabled else "snapshot"
            for name in files_to_keep(replace(shard, was_killed=shard.last_primary in ctx.killed), primary, starting):
                is_lost = await _has_lost_writes(cluster, shard, name, primary)
                kept = await copy_data_files(cluster, name, shard.files[name], copies, is_permanent=is_lost)
                warnings.append(f"using the data from {primary}, but {name} may have other writes: its {kind} {kept}")
    for warning in warnings:
        ctx.reporter.warn(warning)
    for primary, shard in shards.items():
        files = shard.files_of(primary)
        loads_snapshot = primary in starting and primary not in ctx.running and files.has_data
        if persistence_disabled(shard.settings) and loads_snapshot and files.written_at:
            saved = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(files.written_at))
            message = f"{primary} does not save on shutdown, so it is starting from its snapshot taken at {saved}"
            ctx.reporter.warn(message)


async def _has_lost_writes(cluster: ManagedDeployment, shard: ShardState, name: str, primary: str) -> bool:
    """Return whether files are kept for another reason than that two AOFs could not be compared."""
    if not shard.aof_enabled or shard.files[name].continues(shard.files_of(primary)):
        return True
    was_primary = name in shard.former_primaries
    if not cluster.discovery.cluster_mode:
        was_primary = not replicaof_lines(await cluster.runtime.read(cluster.name, name, CONFIG_FILE))
    return was_primary and name != shard.last_primary


async def copy_data_files(
    cluster: ManagedDeployment, node: str, files: DataFiles, copies: AsyncExitStack, *, is_permanent: bool
) -> str:
    """Copy an RDB snapshot or an AOF directory within the node's directory. Return where it is kept, for a message.

    The copies of a stack all take effect when it exits, or none does. Of those that are not permanent, a node keeps its
    first and its latest.
    """
    entry = PurePosixPath(files.paths[0]).parts[0]
    exists = partial(cluster.runtime.changed_at, cluster.name, node)
    target = f"{_KEPT}{int(files.written_at) if is_permanent else 'first'}-{entry}"
    if not is_permanent and await exists(target):
        target = f"{_KEPT}latest-{entry}"
    removal = "; the previous copy of that name was removed" if await exists(target) else ""
    try:
        await copies.enter_async_context(cluster.runtime.copying(cluster.name, node, entry, target))
    except RuntimeUnavailable as error:
        if error.code not in ("no-space", "state-root"):
            raise
        raise await _no_space_error(error, cluster, node, entry) from error
    return f"is kept as {_locate(cluster, node, target)}{removal}"


async def _no_space_error(
    cause: RuntimeUnavailable, cluster: ManagedDeployment, node: str, entry: str
) -> RuntimeUnavailable:
    servers = [name for name in cluster.addresses if name in cluster.record.programs or name == node]
    sizes = await run_on_all_nodes(servers, partial(cluster.runtime.entry_sizes, cluster.name))
    listed = {}
    for name in servers:
        kept = sorted(path for path in sizes[name] if path.startswith(_KEPT))
        if kept:
            listed[name] = "\n".join(f"{_locate(cluster, name, path)}: {megabytes(sizes[name][path])}" for path in kept)
    message = f"the data of {node} ({megabytes(sizes[node][entry])}) needs a copy first: {cause.message}"
    hint = "free some space, for example by deleting copies that you do not need; then run the same command again"
    return RuntimeUnavailable(f"{message}; nothing was changed", code=cause.code, hint=hint, nodes=listed)


def _locate(cluster: ManagedDeployment, node: str, entry: str) -> str:
    if cluster.record.folder:
        return str(PurePosixPath(cluster.record.folder, node, entry))
    return f"{DATA_DIR}/{entry} in its container"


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
