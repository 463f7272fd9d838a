"""Records which server is the primary, and determines which one should be.

The record is a file in every server's directory, so it survives as long as any keys do, whatever else is deleted.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from functools import partial
from typing import NamedTuple

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.operations.nodes.data_files import read_files
from valkey_bootstrap.operations.nodes.file_recovery import with_data_files
from valkey_bootstrap.planning.configuration import SENTINEL_FILE
from valkey_bootstrap.planning.sentinel_file import PrimaryRecord, read_current_epoch, read_lead
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, choose_primary
from valkey_bootstrap.reconcile.rules.replication_views import servers_of
from valkey_bootstrap.reconcile.rules.sentinel_state import last_primary
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.runtimes.json_types import check_types

NOTE_FILE = "primary.json"

_NOTE = {"primary": str, "epoch": int}


class StoredPrimaries(NamedTuple):
    """The primary according to the files of all nodes."""

    lead: PrimaryRecord  # the authoritative record
    noted: PrimaryRecord  # the latest record written by this tool, which is stale after an election
    last_epoch: int  # the highest epoch that any election has used

    def next_lead(self, primary: str) -> PrimaryRecord:
        """Return a record that supersedes all earlier ones."""
        return PrimaryRecord(primary, self.last_epoch + 1)


async def recall(cluster: ManagedDeployment) -> StoredPrimaries:
    """Read the primary files and the Sentinels' files. If there are none, use the planned primary."""
    notes = await read_files(cluster.runtime, cluster.name, cluster.addresses, NOTE_FILE)
    of_sentinels = await read_files(cluster.runtime, cluster.name, cluster.sentinels, SENTINEL_FILE)
    names = {address.port: name for name, address in cluster.addresses.items()}
    own = [PrimaryRecord(cluster.nodes[0].name, 0), *(_read_note(content, cluster) for content in notes.values())]
    noted = _latest(own)
    lead = _latest([noted, *(read_lead(content, names) for content in of_sentinels.values())])
    return StoredPrimaries(lead, noted, max(lead.epoch, *map(read_current_epoch, of_sentinels.values()), 0))


def _latest(leads: Iterable[PrimaryRecord | None]) -> PrimaryRecord:
    return max(filter(None, leads), key=lambda lead: lead.epoch)


def _read_note(content: bytes, cluster: ManagedDeployment) -> PrimaryRecord | None:
    """Parse a primary file. Return None if it is missing or corrupt: the other servers have copies."""
    try:
        note = json.loads(content)
        check_types(note, _NOTE)
    except (ValueError, KeyError, TypeError):
        return None
    if note["primary"] not in cluster.addresses:
        return None
    return PrimaryRecord(note["primary"], note["epoch"])


def note_file(lead: PrimaryRecord) -> dict[str, bytes]:
    return {NOTE_FILE: json.dumps(lead._asdict()).encode()}


async def remember(lead: PrimaryRecord, cluster: ManagedDeployment, servers: Iterable[str]) -> None:
    """Write the record to the directories of these servers, which must exist."""
    await run_concurrently(partial(cluster.runtime.put, cluster.name, name, note_file(lead)) for name in servers)


async def note_primary(cluster: ManagedDeployment, frozen: Collection[str], *, watched: bool) -> str:
    """Return the current primary, and record it if it has changed. If `monitored`, only Sentinels bump the epoch."""
    running = cluster.running_servers
    async with cluster.clients() as clients:
        views = await clients.only(running.difference(frozen)).poll_patiently()
    memory = await recall(cluster)
    primary = choose_primary(await read_shard(cluster, memory.lead.primary, views, running))
    lead = memory.lead
    if primary != lead.primary and not watched:
        # A user has promoted it.
        lead = memory.next_lead(primary)
    if lead != memory.noted:
        await remember(lead, cluster, running)
    return primary


async def read_shard(
    cluster: ManagedDeployment, noted: str, views: Views, running: Collection[str], starting: Collection[str] = ()
) -> ShardState:
    """Return the input of `choose_primary`. `views` are from the `running` nodes that were polled."""
    answering = servers_of(views)
    unresponsive = [name for name in cluster.addresses if name in running and name not in answering]
    shard = ShardState(last_primary(noted, answering), cluster.spec.settings, answering, unresponsive)
    return await with_data_files(cluster, shard, cluster.addresses, starting)
