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
from valkey_bootstrap.planning.sentinel_file import PrimaryRecord, parse_current_epoch, parse_monitored_primary
from valkey_bootstrap.planning.server_config import SENTINEL_FILE
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, choose_primary
from valkey_bootstrap.reconcile.rules.replication_views import server_views
from valkey_bootstrap.reconcile.rules.sentinel_state import last_primary
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.runtimes.json_types import check_types

PRIMARY_FILE = "primary.json"

_SCHEMA = {"primary": str, "epoch": int}


class StoredPrimaries(NamedTuple):
    """The primary according to the files of all nodes."""

    current: PrimaryRecord  # the authoritative record
    recorded: PrimaryRecord  # the latest record written by this tool, which is stale after an election
    last_epoch: int  # the highest epoch that any election has used

    def next_record(self, primary: str) -> PrimaryRecord:
        """Return a record that supersedes all earlier ones."""
        return PrimaryRecord(primary, self.last_epoch + 1)


async def load_primaries(cluster: ManagedDeployment) -> StoredPrimaries:
    """Read the primary files and the Sentinels' files. If there are none, use the planned primary."""
    primary_files = await read_files(cluster.runtime, cluster.name, cluster.addresses, PRIMARY_FILE)
    sentinel_configs = await read_files(cluster.runtime, cluster.name, cluster.sentinels, SENTINEL_FILE)
    names = {address.port: name for name, address in cluster.addresses.items()}
    records = [
        PrimaryRecord(cluster.nodes[0].name, 0),
        *(_parse_primary_file(content, cluster) for content in primary_files.values()),
    ]
    recorded = _latest(records)
    # The Sentinels win a tie: they reuse the epoch of a command that was killed before it told them.
    current = _latest([*(parse_monitored_primary(content, names) for content in sentinel_configs.values()), recorded])
    return StoredPrimaries(
        current, recorded, max(current.epoch, *map(parse_current_epoch, sentinel_configs.values()), 0)
    )


def _latest(records: Iterable[PrimaryRecord | None]) -> PrimaryRecord:
    return max(filter(None, records), key=lambda record: record.epoch)


def _parse_primary_file(content: bytes, cluster: ManagedDeployment) -> PrimaryRecord | None:
    """Parse a primary file. Return None if it is missing or corrupt: the other servers have copies."""
    try:
        fields = json.loads(content)
        check_types(fields, _SCHEMA)
    except (ValueError, KeyError, TypeError):
        return None
    if fields["primary"] not in cluster.addresses:
        return None
    return PrimaryRecord(fields["primary"], fields["epoch"])


def render_primary_file(record: PrimaryRecord) -> dict[str, bytes]:
    return {PRIMARY_FILE: json.dumps(record._asdict()).encode()}


async def store_primary(record: PrimaryRecord, cluster: ManagedDeployment, servers: Iterable[str]) -> None:
    """Write the record to the directories of these servers, which must exist."""
    await run_concurrently(
        partial(cluster.runtime.put, cluster.name, name, render_primary_file(record)) for name in servers
    )


async def record_current_primary(cluster: ManagedDeployment, frozen: Collection[str], *, monitored: bool) -> str:
    """Return the current primary, and record it if it has changed. If `monitored`, only Sentinels bump the epoch."""
    running = cluster.running_servers
    async with cluster.clients() as clients:
        views = await clients.only(running.difference(frozen)).poll_with_retries()
    stored = await load_primaries(cluster)
    primary = choose_primary(await read_shard(cluster, stored.current.primary, views, running))
    record = stored.current
    if primary != record.primary and not monitored:
        # A user has promoted it.
        record = stored.next_record(primary)
    if record != stored.recorded:
        await store_primary(record, cluster, running)
    return primary


async def read_shard(
    cluster: ManagedDeployment, recorded: str, views: Views, running: Collection[str], starting: Collection[str] = ()
) -> ShardState:
    """Return the input of `choose_primary`. `views` are from the `running` nodes that were polled."""
    responding = server_views(views)
    unresponsive = [name for name in cluster.addresses if name in running and name not in responding]
    shard = ShardState(last_primary(recorded, responding), cluster.spec.settings, responding, unresponsive)
    return await with_data_files(cluster, shard, cluster.addresses, starting)
