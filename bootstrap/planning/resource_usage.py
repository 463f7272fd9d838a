"""Describes a server's resource usage: keys, memory and connections."""

from __future__ import annotations

from dataclasses import dataclass

_WORKING_BYTES = 768 * 1024
"""The memory that a server allocates after startup, even without keys: 0.4 to 0.7 MB from Redis 7.0 to Valkey 9.1."""


@dataclass(frozen=True, slots=True)
class ResourceUsage:
    """A server's resource usage at one point in time.

    Args:
        is_primary: whether the server is a primary.
        keys: the number of keys in all databases.
        expiring_keys: how many of them have a TTL.
        databases: the indexes of the non-empty databases.
        used_bytes: the memory that counts against `maxmemory`.
        startup_bytes: the part allocated at startup.
        backlog_bytes: the part used by the replication backlog. It does not shrink when keys are deleted.
        connections: the connections that count against `maxclients`, excluding the one used for this query.
    """

    is_primary: bool
    keys: int
    expiring_keys: int
    databases: tuple[int, ...]
    used_bytes: int
    startup_bytes: int
    backlog_bytes: int
    connections: int

    def bytes_without_keys(self, *, max_backlog: int | None = None) -> int:
        """Estimate the memory that the server would use after all its keys were evicted."""
        backlog = self.backlog_bytes
        if max_backlog is not None:
            backlog = min(backlog, max_backlog)
        return min(self.used_bytes, self.startup_bytes + _WORKING_BYTES + backlog)

    @property
    def key_bytes(self) -> int:
        """An estimate of the memory used by keys."""
        return self.used_bytes - self.bytes_without_keys()
