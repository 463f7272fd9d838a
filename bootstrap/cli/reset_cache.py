"""Keeps between the resets of one `batch` what a handle keeps between its own."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from valkey_bootstrap.operations.transfer.sources import ParsedSources
    from valkey_bootstrap.reconcile.connections.server_identity import KnownServers
    from valkey_bootstrap.reconcile.deployment import ManagedDeployment


@dataclass(slots=True)
class FinishedReset:
    """What a successful reset leaves to the next one of the same cluster.

    Args:
        cluster: as it was selected. Its runtime is connected, and has cached the record.
        seed_data: None if there is none, or it is too large to keep.
    """

    cluster: ManagedDeployment
    known_servers: KnownServers
    seed_data: ParsedSources | None


@dataclass(slots=True)
class ResetCache:
    """The most recent reset. It never takes part in selecting a cluster."""

    _last: FinishedReset | None = None

    def take(self, cluster: ManagedDeployment) -> FinishedReset | None:
        """Remove the most recent reset, and return it if it was of this cluster. A failed reset thus leaves nothing."""
        last = self._last
        self._last = None
        if last is None or _identity(last.cluster) != _identity(cluster):
            return None
        if last.seed_data is not None and last.cluster.record != cluster.record:
            last.seed_data.is_validated = False  # the servers may have other settings, or another version
        return last

    def put(self, finished: FinishedReset) -> None:
        if finished.seed_data is not None and not finished.seed_data.is_copy:
            finished.seed_data = None
        self._last = finished


def _identity(cluster: ManagedDeployment) -> tuple[str, ...]:
    record = cluster.record
    return record.name, record.runtime, record.folder, record.created_at
