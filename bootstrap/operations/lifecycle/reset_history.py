"""What earlier resets of a cluster have established, so that the next one can skip steps."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from valkey_bootstrap.reconcile.connections.server_identity import KnownServers

if TYPE_CHECKING:
    from valkey_bootstrap.operations.transfer.sources import Sources
    from valkey_bootstrap.reconcile.deployment import ManagedDeployment


@dataclass(slots=True)
class ResetHistory:
    """A handle and `batch` each hold one, and pass it to every reset.

    Args:
        seed_data: sources that the cluster has accepted. The holder decides which ones are worth keeping.
        cluster: as the last reset left it. None before the first one, and after one that failed.
    """

    seed_data: Sources | None = None
    cluster: ManagedDeployment | None = None
    servers: KnownServers = field(default_factory=KnownServers)

    def is_reload(self, sources: Sources) -> bool:
        """Return whether the cluster has accepted the same data before. It then needs no validation."""
        return self.seed_data is not None and sources.data is self.seed_data.data

    def may_replace_only_data(self, cluster: ManagedDeployment, sources: Sources | None) -> bool:
        """Return whether a reset may try to skip `begin_operation`, and leave the record unchanged."""
        # Case 1: the cluster is temporary or kept for reuse. No later command relies on its data.
        if cluster.record.owner:
            return True

        # Case 2: this is the first reset. It has to finish what an interrupted command has left.
        if self.cluster is None:
            return False

        # Case 3: the record has to show an interrupted load of newly read sources.
        return sources is None or sources is self.seed_data

    def resume(self, cluster: ManagedDeployment) -> ManagedDeployment:
        """Return a cluster that was looked up again, with the runtime that is connected and has cached its record.

        If it is another cluster, or its record has changed, the seed data has to be validated again.
        """
        if self.cluster is None or self.cluster.record != cluster.record:
            self.cluster = self.seed_data = None
            return cluster
        return cluster.of(cluster.record, self.cluster.runtime, cluster.access)
