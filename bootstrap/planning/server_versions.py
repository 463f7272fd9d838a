"""Lists the capabilities of Valkey and Redis releases. No other module makes decisions based on version numbers.

Wherever possible, the server itself is queried: for its RDB version, its commands, and its settings if it is newer than
the tested releases. These tables are the fallback when no server is available, as in a dry run, and cover what servers
cannot report. `tests/integration/compatibility/test_servers.py` checks them against real servers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple, Protocol

Version = tuple[int, int, int]
Flavor = Literal["valkey", "redis"]


class Release(Protocol):
    """A server binary or a running server. `snapshot_format` is its RDB version, 0 if it was not queried."""

    @property
    def flavor(self) -> Flavor: ...
    @property
    def version(self) -> Version: ...
    @property
    def snapshot_format(self) -> int: ...


MIN_SERVER_VERSION: Version = (7, 0, 0)
"""The oldest supported version: the first with CLUSTER ADDSLOTSRANGE, CLUSTER LINKS and multi-section INFO."""

_NEWEST_TESTED: Mapping[Flavor, tuple[int, int]] = {"valkey": (9, 1), "redis": (8, 8)}


def format_release(server: Release) -> str:
    """Return the flavor and version without the patch number, such as ``valkey 9.1``."""
    major, minor, _ = server.version
    return f"{server.flavor} {major}.{minor}"


def is_untested(server: Release) -> bool:
    """Return whether a server is newer than every tested release."""
    return server.version[:2] > _NEWEST_TESTED[server.flavor]


# Settings.

BUS_PROTECTION = "cluster-bus-port-protected-mode"
"""Unless this is ``no``, Redis 8.12 refuses to start a cluster node without TLS (redis/redis#15722)."""

_FIRST_WITH_BACKPORTS: Version = (8, 2, 0)
"""Starting with this Redis series, some patch releases support `BUS_PROTECTION`."""


class _OptionalSetting(NamedTuple):
    """A setting that older servers reject at startup: a value to probe with, and the first versions that get it."""

    value: str
    since: Mapping[Flavor, Version]


_OPTIONAL_SETTINGS: Mapping[str, _OptionalSetting] = {
    "cluster-announce-human-nodename": _OptionalSetting("node", {"valkey": (7, 2, 0)}),
    "cluster-ping-interval": _OptionalSetting("0", {"valkey": (7, 2, 0), "redis": (7, 2, 0)}),
    "availability-zone": _OptionalSetting("zone", {"valkey": (8, 0, 0)}),
    # Valkey 8.0 also supports it, but existing 8.0 clusters announce host names, and all nodes must be consistent.
    "cluster-announce-client-ipv4": _OptionalSetting("127.0.0.1", {"valkey": (8, 1, 0)}),
    "cluster-announce-client-port": _OptionalSetting("0", {"valkey": (9, 0, 0)}),
    "cluster-announce-client-tls-port": _OptionalSetting("0", {"valkey": (9, 0, 0)}),
    BUS_PROTECTION: _OptionalSetting("no", {"redis": (8, 12, 0)}),
}


def is_optional_setting(setting: str) -> bool:
    return setting in _OPTIONAL_SETTINGS


def listed_settings(server: Release) -> frozenset[str]:
    """Return the optional settings that a server supports according to the table."""
    since = {name: setting.since.get(server.flavor) for name, setting in _OPTIONAL_SETTINGS.items()}
    return frozenset(name for name, first in since.items() if first and server.version >= first)


def probe_optional_settings(server: Release, starts_with: Callable[[Mapping[str, str]], bool]) -> frozenset[str] | None:
    """Return the optional settings that a server supports, or None to fall back to the table.

    Args:
        starts_with: runs the server, and returns whether it accepts these settings. In a container that takes half a
            second, so it is only called where the table may be wrong.
    """

    def accepts(*names: str) -> bool:
        return starts_with({name: _OPTIONAL_SETTINGS[name].value for name in names})

    supported = listed_settings(server)
    if is_untested(server) and not accepts(*sorted(supported)):
        if not accepts():
            # The server fails even without optional settings. Starting the cluster will report why.
            return None
        supported = frozenset(filter(accepts, sorted(supported)))
    may_be_backported = server.flavor == "redis" and server.version >= _FIRST_WITH_BACKPORTS
    if may_be_backported and BUS_PROTECTION not in listed_settings(server) and accepts(BUS_PROTECTION):
        supported |= {BUS_PROTECTION}
    return supported


# RDB versions, which apply to snapshots and to migrated keys (`RDB_VERSION` in rdb.h).

_RDB_VERSIONS: Mapping[Flavor, Mapping[tuple[int, int], int]] = {
    "valkey": {(0, 0): 11, (9, 0): 80, (9, 2): 81},
    "redis": {(0, 0): 9, (7, 0): 10, (7, 2): 11, (7, 4): 12, (8, 6): 13, (8, 8): 14, (8, 10): 15, (8, 12): 17},
}
"""The RDB versions, keyed by the release that introduced them."""

_LAST_SHARED_RDB_VERSION = 11
"""The RDB version of Redis 7.2 and of Valkey before 9.0. Later versions are specific to one of the two."""

FIRST_VALKEY_RDB_VERSION = 80


def listed_rdb_version(server: Release) -> int:
    return max(version for since, version in _RDB_VERSIONS[server.flavor].items() if server.version >= since)


def rdb_version_of(server: Release) -> int:
    """Return the RDB version that a server uses to save and send keys."""
    return server.snapshot_format or listed_rdb_version(server)


def can_read_rdb(server: Release, rdb_version: int) -> bool:
    """Return whether a server can read an RDB version. Valkey rejects Redis-only ones (`rdbIsForeignVersion`)."""
    if server.flavor == "valkey" and _LAST_SHARED_RDB_VERSION < rdb_version < FIRST_VALKEY_RDB_VERSION:
        return False
    return rdb_version <= rdb_version_of(server)


def converts_listpacks(server: Release, rdb_version: int) -> bool:
    """Return whether a server has to know that a value is from Redis 8.8 or 8.10, or may crash (`rdb.c` of 8.12)."""
    return server.flavor == "redis" and server.version >= (8, 12, 0) and rdb_version in (14, 15)


def can_transfer_keys(source: Release, target: Release) -> bool:
    return can_read_rdb(target, rdb_version_of(source))


def describe_rdb_readers(rdb_version: int) -> str:
    """Describe the servers that can read an RDB version."""
    flavor: Flavor = "valkey" if rdb_version >= FIRST_VALKEY_RDB_VERSION else "redis"
    for (major, minor), introduced in _RDB_VERSIONS[flavor].items():
        if introduced == rdb_version and major:
            return f"{flavor.capitalize()} {major}.{minor} or newer"
    return f"the {flavor.capitalize()} that wrote it, or a newer one"


# Interoperability.

_REPLAY_FIXES: Mapping[Flavor, tuple[Version, ...]] = {
    "valkey": ((7, 2, 15), (8, 0, 11), (8, 1, 10), (9, 0, 6), (9, 1, 2)),  # valkey-io/valkey#3984
    "redis": ((8, 4, 4),),  # redis/redis#14545
}


def can_replicate(replica: Release, primary: Release) -> bool:
    """Return whether a replica can load a full sync from a primary. Valkey 9.1 sends the older format to Valkey 8."""
    sends_older = primary.flavor == replica.flavor == "valkey" and primary.version >= (9, 1, 0)
    return sends_older or can_transfer_keys(primary, replica)


def is_bus_compatible(first: Release, second: Release) -> bool:
    """Return whether two servers can be nodes of the same cluster.

    Ping extension 4 is a client address in Valkey 8 and later, but a secret in Redis 8 and later. Valkey writes the
    secret into its `nodes.conf`, and then fails to restart.
    """
    return first.flavor == second.flavor or min(first.version, second.version) < (8, 0, 0)


def supports_atomic_migration(flavor: str, version: Version) -> bool:
    """Return whether a server can migrate whole slot ranges by itself (``CLUSTER MIGRATESLOTS``, Valkey 9.0)."""
    return flavor == "valkey" and version >= (9, 0, 0)


def replicates_setslot(flavor: str, version: Version) -> bool:
    """Return whether a primary replicates SETSLOT before it replies (Valkey 8.0, `clusterCommandSetSlot`)."""
    return flavor == "valkey" and version >= (8, 0, 0)


def delays_disk_load(server: Release) -> bool:
    """Return whether a replica loads a full sync from disk only at its next `replicationCron`, up to a second late."""
    return server.flavor == "valkey" and server.version >= (9, 0, 0)


def limits_manual_failovers(server: Release) -> bool:
    """Return whether a manual failover fails if its shard had an election within the last few node timeouts."""
    return server.flavor == "redis" or server.version < (8, 1, 0)


def has_primary_subcommands(server: Release) -> bool:
    """Return whether a Sentinel also spells its subcommands with "primary", as in ``SENTINEL PRIMARIES``."""
    return server.flavor == "valkey" and server.version >= (8, 0, 0)


class SortPatterns(NamedTuple):
    """Whether a cluster accepts `SORT` with a pattern that stays in the key's slot, and with ``GET #``."""

    in_slot: bool
    element: bool


def supports_sort_patterns(server: Release) -> SortPatterns:
    """Redis 7.4 and Valkey 8.0 accept patterns, but ``GET #`` only from their second patch release."""
    first_with_element = (8, 0, 2) if server.flavor == "valkey" else (7, 4, 2)
    return SortPatterns(in_slot=server.version >= (7, 4, 0), element=server.version >= first_with_element)


def supports_cluster_databases(server: Release) -> bool:
    return server.flavor == "valkey" and server.version >= (9, 0, 0)


def has_lua_module(server: Release) -> bool:
    """Return whether Lua is a module. It then calls `CONFIG GET` for each `SCRIPT FLUSH` and `FUNCTION FLUSH`."""
    return server.flavor == "valkey" and server.version >= (9, 1, 0)


def escapes_quotes(server: Release) -> bool:
    """Return whether `MONITOR` escapes quotes and backslashes: not in 8.1.0 and 8.1.1 (valkey-io/valkey#2035)."""
    return not (server.flavor == "valkey" and (8, 1, 0) <= server.version < (8, 1, 2))


def checks_acl_on_replay(server: Release) -> bool:
    """Return whether a server skips the commands of a transaction in its AOF that the user default may not run."""
    fixes = _REPLAY_FIXES[server.flavor]
    return server.version < next((fix for fix in fixes if fix[:2] == server.version[:2]), fixes[-1])


def has_bundled_modules(server: Release) -> bool:
    """Return whether a server ships with modules: vector sets are built in, and the official image loads more."""
    return server.flavor == "redis" and server.version >= (8, 0, 0)
