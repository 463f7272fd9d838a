"""Decides which server of a shard is the primary after a stop or a crash, in every mode.

If a primary starts with fewer keys than its replicas, they lose the missing keys too. Each mode supplies the last known
primary (`slot_claims.cluster_shards`, `sentinel_state.last_primary`), and promotes the chosen server in its own way.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from valkey_bootstrap.data.rdb_header import UNKNOWN_HEADER, RdbHeader
from valkey_bootstrap.planning.server_config import aof_enabled, persistence_disabled
from valkey_bootstrap.reconcile.rules.data_files import DataFiles
from valkey_bootstrap.reconcile.rules.topology import freshest_replica
from valkey_bootstrap.reconcile.rules.views import NodeView

_LAG_SECONDS = 1.0
"""A replica that keeps up with its primary appends a write to its AOF within this time."""


@dataclass(frozen=True, slots=True)
class ShardState:
    """Holds what is known about the servers of one shard.

    Args:
        last_primary: the last known primary.
        settings: the recorded server settings, which determine how keys are persisted.
        responding: the views of the servers that respond.
        unresponsive: the servers that are running but do not respond. They have their keys in memory.
        files: the data files of the servers that were inspected.
        former_primaries: the cluster nodes that still claim the slots. Their snapshots replace no other's.
        has_crashed: whether the last primary exited without a shutdown, which would have synced its AOF to disk.
        was_killed: whether that was an injected fault, which leaves its AOF complete.
    """

    last_primary: str
    settings: Mapping[str, str]
    responding: Mapping[str, NodeView] = field(default_factory=dict)
    unresponsive: Sequence[str] = ()
    files: Mapping[str, DataFiles] = field(default_factory=dict)
    former_primaries: Collection[str] = ()
    has_crashed: bool = False
    was_killed: bool = False

    @property
    def aof_enabled(self) -> bool:
        return aof_enabled(self.settings)

    def files_of(self, name: str) -> DataFiles:
        return self.files.get(name, DataFiles())

    def is_up_to_date(self, name: str) -> bool:
        """Return whether a server responds as a primary, or as a replica that has synced since it started."""
        return name in self.responding and self.responding[name].synced


def choose_primary(shard: ShardState) -> str:
    """Return the server that has to be the primary. The first case that applies decides."""
    last = shard.last_primary
    own_files = shard.files_of(last)

    # Case 1: the last primary has its keys in memory. It is up or frozen, or a switchover to it was interrupted.
    if shard.is_up_to_date(last) or last in shard.unresponsive:
        return last

    # Case 2: its AOF has every write, even those that no replica has received, unless another AOF is longer.
    if shard.aof_enabled and own_files.usable and not any(_is_longer(shard, name) for name in shard.files):
        return last

    # Case 3: replicas were in sync with it until it exited. After a clean shutdown, its snapshot has all their data.
    in_sync = {name: view for name, view in shard.responding.items() if view.role == "replica" and view.synced}
    if in_sync:
        has_all = all(_covers_offset(own_files.header, view.repl_id, view.offset) for view in in_sync.values())
        return last if has_all else freshest_replica(in_sync, in_sync)

    # Case 4: a frozen replica may have keys that its files lack.
    for name in shard.unresponsive:
        if not (shard.aof_enabled and shard.files_of(name).usable):
            return name

    # Case 5: only files are left.
    return _with_newest_files(shard)


def _is_longer(shard: ShardState, name: str) -> bool:
    """Return whether a server's AOF shows that the last primary's has lost its end."""
    files = shard.files[name]
    own_files = shard.files_of(shard.last_primary)
    if name == shard.last_primary:
        return False
    if not own_files.was_emptied:
        # A former primary may have writes that the failover has discarded.
        return files.continues(own_files) and (shard.has_crashed or name not in shard.former_primaries)
    # A server whose keys were all deleted has nothing to add to an empty AOF.
    view = shard.responding.get(name)
    is_flushed = view is not None and not (view.keys or view.functions or own_files.has_data)
    return files.has_data and files.is_ahead_of(own_files) and not is_flushed


def _with_newest_files(shard: ShardState) -> str:
    candidates = {name: files for name, files in shard.files.items() if files.usable}
    newest = shard.last_primary
    if shard.aof_enabled:
        candidates.pop(newest, None)
        with_data = [name for name, files in candidates.items() if files.has_data]
        for name in with_data or candidates:
            if newest not in candidates or candidates[name].is_ahead_of(candidates[newest]):
                newest = name
        return newest
    if persistence_disabled(shard.settings):
        # Users expect these servers to start empty, so an old snapshot is no reason for a failover.
        return newest
    for name, files in candidates.items():
        if name in shard.former_primaries or files.header is None:
            continue
        if _is_newer(files.header, shard.files_of(newest).header):
            newest = name
    return newest


def _is_newer(header: RdbHeader, other: RdbHeader | None) -> bool:
    # Case 1: the other server has never saved, or its file was deleted. Had it been emptied, it would have saved that.
    if other is None:
        return header.has_data
    # Case 2: both have the same replication id, so the offsets determine the order.
    if header.repl_id and header.repl_id == other.repl_id:
        return header.offset > other.offset
    # Case 3: a primary restarted or changed in between. The order is only a guess, so the other snapshot is kept.
    is_known = other != UNKNOWN_HEADER
    return is_known and header.has_data and header.offset > other.offset and header.saved_at > other.saved_at


def _covers_offset(header: RdbHeader | None, repl_id: str, offset: int) -> bool:
    """Return whether a snapshot provably has all writes up to a replication offset."""
    return header is not None and header.repl_id == repl_id != "" and header.offset >= offset


def files_to_keep(shard: ShardState, primary: str, starting: Collection[str]) -> list[str]:
    """Return the servers whose files a full sync will replace, although they may have writes that `primary` lacks."""
    if persistence_disabled(shard.settings):
        return []
    if shard.aof_enabled:
        return [name for name in shard.files if _may_have_other_writes(shard, name, primary, starting)]
    others = {name: files for name, files in shard.files.items() if name != primary and files.has_data}
    headers = {name: files.header for name, files in others.items() if files.header and not shard.is_up_to_date(name)}

    # Case 1: the primary has its keys in memory. It may have restarted empty, so that a snapshot is ahead of it.
    if shard.is_up_to_date(primary):
        offset = shard.responding[primary].offset
        return [name for name, header in headers.items() if name in starting and header.offset > offset]

    # Case 2: the primary stays stopped, or has its keys in memory but is unresponsive.
    if primary in shard.unresponsive or not (primary in starting or primary in shard.responding):
        return []

    # Case 3: it loads its snapshot.
    own_header = shard.files_of(primary).header
    return [name for name, header in headers.items() if not _covers_offset(own_header, header.repl_id, header.offset)]


def _may_have_other_writes(shard: ShardState, name: str, primary: str, starting: Collection[str]) -> bool:
    """Return whether a server's AOF may have writes that `primary` lacks."""
    files = shard.files[name]
    own_files = shard.files_of(primary)
    if name == primary or not files.has_data:
        return False

    # Case 1: the last primary is replaced, perhaps only because of modification times, which a copy may have changed.
    if name == shard.last_primary:
        is_refused = name in starting and primary not in {*starting, *shard.responding, *shard.unresponsive}
        return not (is_refused or own_files.contains(files))

    # Case 2: the primary stays stopped, or has its keys in memory.
    has_keys_in_memory = primary in shard.unresponsive or shard.is_up_to_date(primary)
    if primary not in starting or has_keys_in_memory:
        return False

    # Case 3: it loads an AOF that may have lost its end. A server that kept running rules out a power cut since a kill.
    is_complete = shard.was_killed and (shard.is_up_to_date(name) or name in shard.unresponsive)
    was_appended_later = bool(files.tail) and files.written_at > own_files.written_at + _LAG_SECONDS
    may_be_short = was_appended_later or (shard.has_crashed and not is_complete)
    return may_be_short and not own_files.covers(files)
