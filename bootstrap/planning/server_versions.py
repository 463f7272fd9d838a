"""Has the tables of what releases of Valkey and Redis can do. No other module decides anything by a version number.

A server is asked wherever that is possible: for its format, its commands, and its settings if it is newer than those
that were tested. These tables stand in where no server can be asked, as in a dry run, and hold what none can tell.
`tests/integration/test_servers.py` compares them with real servers.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Literal, NamedTuple, Protocol

Version = tuple[int, int, int]
Flavor = Literal["valkey", "redis"]


class Release(Protocol):
    """A program, or a server that runs. `snapshot_format` is 0 unless it was asked."""

    @property
    def flavor(self) -> Flavor: ...
    @property
    def version(self) -> Version: ...
    @property
    def snapshot_format(self) -> int: ...


OLDEST: Version = (7, 0, 0)
"""The oldest server that works: the first with CLUSTER ADDSLOTSRANGE, CLUSTER LINKS and INFO of several sections."""

_NEWEST_TESTED: Mapping[Flavor, tuple[int, int]] = {"valkey": (9, 1), "redis": (8, 8)}


def release_text(server: Release) -> str:
    """Return a server without its patch number, such as ``valkey 9.1``."""
    major, minor, _ = server.version
    return f"{server.flavor} {major}.{minor}"


def is_untested(server: Release) -> bool:
    """Return whether a server is newer than all with which the tests have run."""
    return server.version[:2] > _NEWEST_TESTED[server.flavor]


# Settings.

BUS_PROTECTION = "cluster-bus-port-protected-mode"
"""Unless this is ``no``, Redis 8.12 refuses to start a cluster node without TLS (redis/redis#15722)."""

_FIRST_WITH_BACKPORTS: Version = (8, 2, 0)
"""From this line of Redis on, some patch releases know `BUS_PROTECTION`."""


class _Optional(NamedTuple):
    """A setting with which older servers do not start: a value to try, and the first versions that get it."""

    value: str
    since: Mapping[Flavor, Version]


_OPTIONAL_SETTINGS: Mapping[str, _Optional] = {
    "cluster-announce-human-nodename": _Optional("node", {"valkey": (7, 2, 0)}),
    "cluster-ping-interval": _Optional("0", {"valkey": (7, 2, 0), "redis": (7, 2, 0)}),
    "availability-zone": _Optional("zone", {"valkey": (8, 0, 0)}),
    # Valkey 8.0 has it, too. But its existing clusters announce host names, and all nodes have to do the same.
    "cluster-announce-client-ipv4": _Optional("127.0.0.1", {"valkey": (8, 1, 0)}),
    "cluster-announce-client-port": _Optional("0", {"valkey": (9, 0, 0)}),
    "cluster-announce-client-tls-port": _Optional("0", {"valkey": (9, 0, 0)}),
    BUS_PROTECTION: _Optional("no", {"redis": (8, 12, 0)}),
}


def is_optional(setting: str) -> bool:
    return setting in _OPTIONAL_SETTINGS


def listed_settings(server: Release) -> frozenset[str]:
    """Return the optional settings that a server has according to the table."""
    since = {name: each.since.get(server.flavor) for name, each in _OPTIONAL_SETTINGS.items()}
    return frozenset(name for name, first in since.items() if first and server.version >= first)


def ask_for_settings(server: Release, starts_with: Callable[[Mapping[str, str]], bool]) -> frozenset[str] | None:
    """Return the optional settings that a server knows. None means that the table counts.

    Args:
        starts_with: runs the server, and returns whether it accepts these settings. In a container that takes half a
            second, so it is only called where the table may be wrong.
    """

    def accepts(*names: str) -> bool:
        return starts_with({name: _OPTIONAL_SETTINGS[name].value for name in names})

    known = listed_settings(server)
    if is_untested(server) and not accepts(*sorted(known)):
        if not accepts():
            # It does not even start as a plain server. The start of the cluster shows why.
            return None
        known = frozenset(filter(accepts, sorted(known)))
    may_be_backported = server.flavor == "redis" and server.version >= _FIRST_WITH_BACKPORTS
    if may_be_backported and BUS_PROTECTION not in listed_settings(server) and accepts(BUS_PROTECTION):
        known |= {BUS_PROTECTION}
    return known


# Formats of snapshots, and of keys that move (`RDB_VERSION` in rdb.h).

_FORMATS: Mapping[Flavor, Mapping[tuple[int, int], int]] = {
    "valkey": {(0, 0): 11, (9, 0): 80, (9, 2): 81},
    "redis": {(0, 0): 9, (7, 0): 10, (7, 2): 11, (7, 4): 12, (8, 6): 13, (8, 8): 14, (8, 10): 15},
}
"""The first version with each format."""

_LAST_SHARED_FORMAT = 11
"""The format of Valkey before 9.0 and of Redis 7.2. Later formats belong to only one of the two."""

FIRST_FORMAT_OF_VALKEY = 80


def listed_format(server: Release) -> int:
    return max(found for since, found in _FORMATS[server.flavor].items() if server.version >= since)


def key_format(server: Release) -> int:
    """Return the format in which a server saves and sends keys."""
    return server.snapshot_format or listed_format(server)


def reads_format(server: Release, written: int) -> bool:
    """Return whether a server understands a format. Valkey knows none that only Redis has (`rdbIsForeignVersion`)."""
    if server.flavor == "valkey" and _LAST_SHARED_FORMAT < written < FIRST_FORMAT_OF_VALKEY:
        return False
    return written <= key_format(server)


def reads_keys_of(source: Release, target: Release) -> bool:
    return reads_format(target, key_format(source))


def readers_of(written: int) -> str:
    """Return the servers that understand a format, in words."""
    flavor: Flavor = "valkey" if written >= FIRST_FORMAT_OF_VALKEY else "redis"
    for (major, minor), found in _FORMATS[flavor].items():
        if found == written and major:
            return f"{flavor.capitalize()} {major}.{minor} or newer"
    return f"the {flavor.capitalize()} that wrote it, or a newer one"


# What servers do together.


def can_follow(replica: Release, primary: Release) -> bool:
    """Return whether a replica can read a full copy from a primary. Valkey 9.1 sends Valkey 8 the older format."""
    sends_older = primary.flavor == replica.flavor == "valkey" and primary.version >= (9, 1, 0)
    return sends_older or reads_keys_of(primary, replica)


def can_share_a_bus(one: Release, other: Release) -> bool:
    """Return whether two servers may be nodes of one cluster.

    Extension 4 of a ping is a client address from Valkey 8 on, and a secret from Redis 8 on. Valkey writes the secret
    into its `nodes.conf`, and cannot start again.
    """
    return one.flavor == other.flavor or min(one.version, other.version) < (8, 0, 0)


def moves_ranges(flavor: str, version: Version) -> bool:
    """Return whether a server moves whole slot ranges by itself (``CLUSTER MIGRATESLOTS``, Valkey 9.0)."""
    return flavor == "valkey" and version >= (9, 0, 0)


def holds_setslot(flavor: str, version: Version) -> bool:
    """Return whether a primary answers SETSLOT only when its replicas have it (Valkey 8.0, `clusterCommandSetSlot`)."""
    return flavor == "valkey" and version >= (8, 0, 0)


def brings_modules(server: Release) -> bool:
    """Return whether a server has modules of its own. Vector sets are built in, and its official image loads more."""
    return server.flavor == "redis" and server.version >= (8, 0, 0)
