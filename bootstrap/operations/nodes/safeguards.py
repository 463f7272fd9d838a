"""Lets servers stop and come back without a loss of keys, whatever they remember and whatever their files have lost."""

from __future__ import annotations

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import Conflict, NodeFailed
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.nodes.data_files import without_aof
from valkey_bootstrap.operations.nodes.saving import APPEND_ONLY, write_anew
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.runtimes.base import Record


async def refuse_deleted_files(record: Record, clients: Clients) -> None:
    """Raise `Conflict` if a server runs without its folder. It saves nothing, and ends when the cluster changes.

    The record shows such a server as stopped, since a process is found by its folder. So it is asked for the path of
    its log, which no other server has. In containers, this cannot happen.
    """
    gone = [node.name for node in record.nodes if record.folder and node.name in record.empty - record.running]
    answers, _ = await run_per_node(
        clients.only(gone).names, lambda name: clients.run(name, ("CONFIG", "GET", "logfile"))
    )
    lost = [name for name, [answer] in answers.items() if f"/{record.name}/{name}/" in str(answer)]
    if lost:
        raise Conflict(
            f"the files of {listing(lost)} were deleted, so any change could lose the data",
            code="data-loss",
            hint=f"see how to save it: `valkey-bootstrap doctor {record.name}`",
        )


async def save_again(ctx: ManagedContext) -> None:
    """Let running servers whose data files were deleted write them again, before a server stops."""
    cluster = ctx.cluster
    record = cluster.record
    await refuse_deleted_files(record, ctx.clients)
    if ctx.dry_run:
        return
    deleted = await without_aof(cluster.runtime, record, cluster.running_servers)
    if not deleted:
        return
    try:
        await write_anew(APPEND_ONLY, cluster, ctx.clients.only(deleted), ctx.reporter)
    except NodeFailed as error:
        raise Conflict(
            f"the data files of {listing(sorted(deleted))} were deleted, and the servers cannot write them again",
            code="data-loss",
            nodes=error.nodes,
            hint=error.hint,
        ) from error
