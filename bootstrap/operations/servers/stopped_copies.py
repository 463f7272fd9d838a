"""Compares the snapshots of a shard before its servers start. `reconcile/rules/stopped_copies.py` decides."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import PurePosixPath

from valkey_bootstrap.concurrency import together
from valkey_bootstrap.data.snapshot_head import HEAD_BYTES, SnapshotHead, read_head
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.servers.keeping_keys import read_claims
from valkey_bootstrap.planning.configuration import DATA_FOLDER, saves_nothing, snapshot_file
from valkey_bootstrap.reconcile.rules.stopped_copies import Copy, Rival, choose_copies, returning_primaries
from valkey_bootstrap.reconcile.rules.views import NodeView
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.runtimes.records import spec_of


async def compare_snapshots(
    runtime: Runtime, record: Record, starting: Collection[str], nodes: Mapping[str, NodeView], reporter: Reporter
) -> frozenset[str]:
    """Keep the snapshots that a start might destroy. Return the nodes that have to wait for a replica to take over.

    `nodes` are the running servers whose keys are up to date.
    """
    settings = spec_of(record).settings
    file = snapshot_file(settings)
    others = [node.name for node in record.nodes if node.name not in nodes and node.name not in record.empty]
    claims = await read_claims(runtime, record.name, others)
    copies = {name: Copy(claim, None) for name, claim in claims.items()}

    async def read_snapshot(name: str) -> None:
        head = read_head(await runtime.read_beginning(record.name, name, file, HEAD_BYTES))
        copies[name] = Copy(claims[name], head)

    await together(partial(read_snapshot, name) for name in claims)
    if saves_nothing(settings):
        # Their users expect empty servers, so no snapshot is preferred to none.
        for name in returning_primaries(copies, starting, nodes):
            _warn_of_old_keys(name, copies[name].head, reporter)
        return frozenset()
    choice = choose_copies(copies, starting, nodes)
    for rival in choice.rivals:
        await _keep(rival, file, runtime, record, reporter)
    return choice.outdated


def _warn_of_old_keys(name: str, head: SnapshotHead | None, reporter: Reporter) -> None:
    if head is not None and head.has_data and head.saved_at:
        saved = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(head.saved_at))
        reporter.warn(f"{name} does not save when it stops, and starts with the keys of its snapshot of {saved}")


async def _keep(rival: Rival, file: str, runtime: Runtime, record: Record, reporter: Reporter) -> None:
    kept = f"kept-{rival.head.saved_at}-{file}"
    await runtime.put(record.name, rival.node, {kept: await runtime.read(record.name, rival.node, file)})
    place = str(PurePosixPath(record.folder, rival.node, kept))
    if not record.folder:
        place = f"{DATA_FOLDER}/{kept} in its container"
    reporter.warn(
        f"the keys of {rival.leader} count, but {rival.node} may have other writes: its snapshot is kept as {place}"
    )
