"""The deployment modes, and the defaults and limits for Sentinels.

==============  ==============================================================================
``cluster``     servers in cluster mode, which share the slots
``standalone``  a single server, or a primary with replicas, without cluster mode
``sentinel``    the same, monitored by Sentinels, which promote a replica if the primary fails
==============  ==============================================================================

The last two are the *replication* modes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

Mode = Literal["cluster", "standalone", "sentinel"]
ReplicationMode = Literal["standalone", "sentinel"]

DEFAULT_SENTINELS = 3
DEFAULT_SENTINEL_PORT = 26379
DEFAULT_PRIMARY_NAME = "mymaster"

SENTINEL_ADMIN = "valkey-bootstrap"
"""The user who may change Sentinels whose default user needs no password. It has the servers' password."""

MAX_SENTINELS = 25
"""Each Sentinel keeps connections to all others. More than a few only slow elections down."""

DEFAULT_REPLICAS: Mapping[str, int] = {"standalone": 0, "sentinel": 2}

DEFAULT_SENTINEL_SETTINGS: Mapping[str, str] = {"down-after-milliseconds": "5000", "failover-timeout": "2000"}
"""After a split vote, Sentinels retry after twice `failover-timeout`. With their own default, that takes 6 minutes."""

PER_PRIMARY_SETTINGS = frozenset({
    "down-after-milliseconds", "failover-timeout", "parallel-syncs", "notification-script", "client-reconfig-script",
    "master-reboot-down-after-period", "primary-reboot-down-after-period",
})  # fmt: skip
"""Settings that are written as ``sentinel KEY PRIMARY VALUE`` in a Sentinel's configuration file."""

GLOBAL_SENTINEL_SETTINGS = frozenset({"deny-scripts-reconfig"})
"""Settings that are written as ``sentinel KEY VALUE``. All others use the same syntax as for a server."""

_MANAGED_SETTINGS = (
    "sentinel", "myid", "config-epoch", "current-epoch", "leader-epoch", "known-replica", "known-slave",
    "known-sentinel", "announce-hostnames", "resolve-hostnames", "loadmodule",
)  # fmt: skip

RESERVED_SENTINEL_SETTINGS: Mapping[str, str] = {
    **dict.fromkeys(_MANAGED_SETTINGS, "valkey-bootstrap sets it"),
    "monitor": "use --primary-name and --quorum",
    "quorum": "use --quorum",
    "announce-ip": "use --announce-host",
    **dict.fromkeys(("port", "announce-port"), "use --sentinel-port"),
    **dict.fromkeys(("auth-pass", "auth-user"), "Sentinels get their credentials from --password-file and --user"),
    **dict.fromkeys(("requirepass", "sentinel-pass", "sentinel-user"), "use --sentinel-auth"),
}
"""Settings that ``--sentinel-set`` rejects, each with the reason. It also rejects everything that ``--set`` does."""


@dataclass(frozen=True, slots=True)
class ModeInfo:
    """The deployment mode, which determines how clients find the server for a key.

    Args:
        mode: the mode of the servers.
        primary_name: the name under which Sentinels monitor the primary, "" without Sentinels.
        sentinel_auth: whether the Sentinels require the password even for lookups.
    """

    mode: Mode = "cluster"
    primary_name: str = ""
    sentinel_auth: bool = False

    @classmethod
    def of(cls, mode: Mode, primary_name: str | None, *, sentinel_auth: bool) -> ModeInfo:
        """Build the mode info from the corresponding fields of a specification."""
        if mode != "sentinel":
            return cls(mode)
        return cls(mode, primary_name or DEFAULT_PRIMARY_NAME, sentinel_auth)

    @property
    def cluster_mode(self) -> bool:
        """Whether the servers run in cluster mode, and so share the hash slots."""
        return self.mode == "cluster"

    @property
    def noun(self) -> str:
        """What messages call the deployment."""
        return "cluster" if self.cluster_mode else "deployment"

    @property
    def title(self) -> str:
        """The `noun` at the start of a line."""
        return self.noun.capitalize()

    @property
    def served(self) -> str:
        """The phrase for a deployment that accepts writes to all keys."""
        return "all slots are served" if self.cluster_mode else "clients can write"

    @property
    def serving(self) -> str:
        """Like `served`, but phrased to follow the deployment's name."""
        return "serves all slots" if self.cluster_mode else "accepts writes"

    def as_dict(self) -> dict[str, Any]:
        """Return the mode fields for the JSON form of a plan or a status."""
        return {"mode": self.mode, "primary_name": self.primary_name or None, "sentinel_auth": self.sentinel_auth}


def majority(sentinels: int) -> int:
    """Return how many Sentinels must vote for the one that performs a failover."""
    return sentinels // 2 + 1
