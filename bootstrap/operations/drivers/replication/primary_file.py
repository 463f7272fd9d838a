"""Keeps the note of which server is the primary, and finds the one that has to lead.

The note is a file in the folder of every server. So it lasts as long as any keys do, whatever else is deleted.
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
    """What the files of all nodes say."""

    lead: PrimaryRecord  # the one that counts
    noted: PrimaryRecord  # the latest one in this tool's notes, which is older after an election
    last_epoch: int  # the highest one that any election has used

    def next_lead(self, primary: str) -> PrimaryRecord:
        """Return a note that outranks all earlier ones."""
        return PrimaryRecord(primary, self.last_epoch + 1)


async def recall(cluster: ManagedDeployment) -> StoredPrimaries:
    """Read the notes of this tool, and the files of the Sentinels. Without any, the planned primary counts."""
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
    """Return None for a note that is missing or damaged. The other servers have the same one."""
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
    """Write the note into the folders of these servers, which have to exist."""
    await run_concurrently(partial(cluster.runtime.put, cluster.name, name, note_file(lead)) for name in servers)


async def note_primary(cluster: ManagedDeployment, frozen: Collection[str], *, watched: bool) -> str:
    """Return the server that leads, and note it if that is new. If it is `watched`, only Sentinels raise the epoch."""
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
    """Return what `choose_primary` needs. `views` are those of the `running` nodes that were asked."""
    answering = servers_of(views)
    unresponsive = [name for name in cluster.addresses if name in running and name not in answering]
    shard = ShardState(last_primary(noted, answering), cluster.spec.settings, answering, unresponsive)
    return await with_data_files(cluster, shard, cluster.addresses, starting)
