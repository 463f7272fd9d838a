"""Keeps the note of which server is the primary, and finds the one that has to lead.

The note is a file in the folder of every server. So it lasts as long as any keys do, whatever else is deleted.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable
from functools import partial
from pathlib import PurePosixPath
from typing import NamedTuple

from valkey_bootstrap.concurrency import together
from valkey_bootstrap.operations.servers.keeping_keys import read_files
from valkey_bootstrap.operations.servers.lost_files import without_base
from valkey_bootstrap.planning.configuration import SENTINEL_FILE, append_only_index, saves_every_write, snapshot_file
from valkey_bootstrap.planning.sentinel_file import Lead, read_current_epoch, read_lead
from valkey_bootstrap.reconcile.deployment import Managed
from valkey_bootstrap.reconcile.rules.lead import Candidates, choose_primary
from valkey_bootstrap.reconcile.rules.replicated_views import servers_of
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.runtimes.json_types import check_types

NOTE_FILE = "primary.json"

_NOTE = {"primary": str, "epoch": int}


class Memory(NamedTuple):
    """What the files of all nodes say."""

    lead: Lead  # the one that counts
    noted: Lead  # the latest one in this tool's notes, which is older after an election
    last_epoch: int  # the highest one that any election has used

    def next_lead(self, primary: str) -> Lead:
        """Return a note that outranks all earlier ones."""
        return Lead(primary, self.last_epoch + 1)


async def recall(cluster: Managed) -> Memory:
    """Read the notes of this tool, and the files of the Sentinels. Without any, the planned primary counts."""
    notes = await read_files(cluster.runtime, cluster.name, cluster.addresses, NOTE_FILE)
    of_sentinels = await read_files(cluster.runtime, cluster.name, cluster.sentinels, SENTINEL_FILE)
    names = {address.port: name for name, address in cluster.addresses.items()}
    own = [Lead(cluster.nodes[0].name, 0), *(_read_note(content, cluster) for content in notes.values())]
    noted = _latest(own)
    lead = _latest([noted, *(read_lead(content, names) for content in of_sentinels.values())])
    return Memory(lead, noted, max(lead.epoch, *map(read_current_epoch, of_sentinels.values()), 0))


def _latest(leads: Iterable[Lead | None]) -> Lead:
    return max(filter(None, leads), key=lambda lead: lead.epoch)


def _read_note(content: bytes, cluster: Managed) -> Lead | None:
    """Return None for a note that is missing or damaged. The other servers have the same one."""
    try:
        note = json.loads(content)
        check_types(note, _NOTE)
    except (ValueError, KeyError, TypeError):
        return None
    if note["primary"] not in cluster.addresses:
        return None
    return Lead(note["primary"], note["epoch"])


def note_file(lead: Lead) -> dict[str, bytes]:
    return {NOTE_FILE: json.dumps(lead._asdict()).encode()}


async def remember(lead: Lead, cluster: Managed, servers: Iterable[str]) -> None:
    """Write the note into the folders of these servers, which have to exist."""
    await together(partial(cluster.runtime.put, cluster.name, name, note_file(lead)) for name in servers)


async def note_primary(cluster: Managed, frozen: Collection[str], *, watched: bool) -> str:
    """Return the server that leads, and note it if that is new. If it is `watched`, only Sentinels raise the epoch."""
    running = cluster.running_servers
    async with cluster.clients() as clients:
        views = await clients.only(running.difference(frozen)).poll_patiently()
    memory = await recall(cluster)
    primary = choose_primary(await find_candidates(cluster, memory.lead.primary, views, running))
    lead = memory.lead
    if primary != lead.primary and not watched:
        # A user has promoted it.
        lead = memory.next_lead(primary)
    if lead != memory.noted:
        await remember(lead, cluster, running)
    return primary


async def find_candidates(cluster: Managed, noted: str, views: Views, running: Collection[str]) -> Candidates:
    """Return what `choose_primary` needs. `views` are those of the `running` nodes that were asked."""
    settings = cluster.spec.settings
    answering = servers_of(views)
    written = {}
    if noted not in answering or answering[noted].follows is not None:
        written = await _times_of_writes(cluster)
    silent = [name for name in cluster.addresses if name in running and name not in answering]
    return Candidates(noted, answering, silent, written, saves_every_write(settings))


async def _times_of_writes(cluster: Managed) -> dict[str, float]:
    """Return each server that has data files -> when it wrote to them last."""
    found = {}

    async def look_at(name: str) -> None:
        file = await _newest_data_file(cluster, name)
        if file:
            found[name] = await cluster.runtime.changed_at(cluster.name, name, file)

    await together(partial(look_at, name) for name in cluster.addresses)
    # A server would start on these, with only its latest writes.
    damaged = await without_base(cluster.runtime, cluster.record, found)
    return {name: found[name] for name in cluster.addresses if found.get(name) and name not in damaged}


async def _newest_data_file(cluster: Managed, name: str) -> str:
    """Return the path of the file that a server writes its keys to, "" if its list of append-only files is gone."""
    settings = cluster.spec.settings
    if not saves_every_write(settings):
        return snapshot_file(settings)
    index = append_only_index(settings)
    listed = re.findall(rb"^file ([^\s/]+) ", await cluster.runtime.read(cluster.name, name, index), re.MULTILINE)
    if not listed:
        return ""
    return str(PurePosixPath(index).with_name(listed[-1].decode(errors="surrogateescape")))
