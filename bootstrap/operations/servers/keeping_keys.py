"""Lets servers stop and come back without a loss of keys, whatever they remember and whatever their files have lost."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

import anyio

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import Conflict, NodeFailed, NotConverged
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.servers.data_files import read_files, without_aof
from valkey_bootstrap.operations.servers.saving import APPEND_ONLY, write_anew
from valkey_bootstrap.planning.configuration import NODES_FILE
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.loop import poll_seconds, run_steps
from valkey_bootstrap.reconcile.rules.commands import BumpEpoch
from valkey_bootstrap.reconcile.rules.returning import Claim, outranking, read_claim
from valkey_bootstrap.reconcile.rules.topology import current_layout
from valkey_bootstrap.reconcile.rules.views import answering_nodes
from valkey_bootstrap.runtimes.base import Record, Runtime

OUTRANK_SECONDS = 30.0
"""Seconds for raising config epochs. Nodes hear of each other's epochs by pings, a second or more apart."""


async def read_claims(runtime: Runtime, cluster: str, names: Iterable[str]) -> dict[str, Claim]:
    """Return what stopped nodes remember of their slots. Nodes without a readable `nodes.conf` are left out."""
    return parse_claims(await read_files(runtime, cluster, names, NODES_FILE))


def parse_claims(files: Mapping[str, bytes]) -> dict[str, Claim]:
    claims = {name: read_claim(content) for name, content in files.items()}
    return {name: claim for name, claim in claims.items() if claim is not None}


async def outrank(
    claims: Collection[Claim], clients: Clients, reporter: Reporter, layout: Layout | None = None
) -> None:
    """Give the new owners of slots higher config epochs than the old owners claim, before one of these comes back.

    `layout` says who will have the slots. None stands for the present owners.
    """
    steps: Sequence[BumpEpoch] = ()
    with anyio.move_on_after(OUTRANK_SECONDS):
        while claims:
            nodes = answering_nodes(await clients.poll_patiently())
            if not nodes:
                break
            steps = outranking(claims, layout or current_layout(nodes), nodes)
            if not steps:
                return
            await run_steps(clients, reporter, steps)
            await anyio.sleep(poll_seconds(len(nodes)))
    if steps:
        raise NotConverged(
            f"{steps[0].node} did not get a higher config epoch than a server that may come back",
            hint="run the same command again",
        )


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
