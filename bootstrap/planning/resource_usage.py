"""Defines what a server holds and uses: keys, memory, connections."""

from __future__ import annotations

from dataclasses import dataclass

_WORKING_BYTES = 768 * 1024
"""What a server allocates after its start, also without keys. Redis 7.0 to Valkey 9.1 take 0.4 to 0.7 MB."""


@dataclass(frozen=True, slots=True)
class ResourceUsage:
    """What a server holds and uses at one moment.

    Args:
        leads: whether it is a primary.
        keys: the number of keys in all databases.
        expiring_keys: how many of them have an expiry time.
        databases: the numbers of the databases with keys.
        used_bytes: the memory that counts against `maxmemory`.
        startup_bytes: the part that it took at its start.
        backlog_bytes: the part with recent writes for replicas. It does not shrink when keys are deleted.
        connections: those that count against `maxclients`, without the one that asked.
    """

    leads: bool
    keys: int
    expiring_keys: int
    databases: tuple[int, ...]
    used_bytes: int
    startup_bytes: int
    backlog_bytes: int
    connections: int

    def bytes_without_keys(self, *, most_backlog: int | None = None) -> int:
        """Estimate the memory that the server would use after all its keys were evicted."""
        backlog = self.backlog_bytes
        if most_backlog is not None:
            backlog = min(backlog, most_backlog)
        return min(self.used_bytes, self.startup_bytes + _WORKING_BYTES + backlog)

    @property
    def key_bytes(self) -> int:
        """An estimate of the memory that its keys take."""
        return self.used_bytes - self.bytes_without_keys()
