"""The modes in which servers can run, and what is fixed about Sentinels.

==============  ==========================================================================
``cluster``     servers in cluster mode, which share the slots
``standalone``  one plain server, or a plain primary with replicas
``sentinel``    the same, watched by Sentinels, which promote a replica if the primary fails
==============  ==========================================================================

The last two are the *replicated* modes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, Protocol, TypeVar

Mode = Literal["cluster", "standalone", "sentinel"]

DEFAULT_SENTINELS = 3
DEFAULT_SENTINEL_PORT = 26379
DEFAULT_PRIMARY_NAME = "mymaster"

MAX_SENTINELS = 25
"""Each Sentinel keeps connections to all others. More than a few only slow elections down."""

DEFAULT_REPLICAS: Mapping[str, int] = {"standalone": 0, "sentinel": 2}

DEFAULT_SENTINEL_SETTINGS: Mapping[str, str] = {"down-after-milliseconds": "5000", "failover-timeout": "2000"}
"""After a split election, Sentinels try again after twice the second value. Their own default makes that 6 minutes."""

SETTINGS_OF_THE_PRIMARY = frozenset({
    "down-after-milliseconds", "failover-timeout", "parallel-syncs", "notification-script", "client-reconfig-script",
    "master-reboot-down-after-period", "primary-reboot-down-after-period",
})  # fmt: skip
"""Settings that a Sentinel's file has as ``sentinel KEY PRIMARY VALUE``."""

SETTINGS_OF_THE_SENTINEL = frozenset({"deny-scripts-reconfig"})
"""Settings that it has as ``sentinel KEY VALUE``. All others stand there as in the file of a server."""

_DECIDED = (
    "sentinel", "myid", "config-epoch", "current-epoch", "leader-epoch", "known-replica", "known-slave",
    "known-sentinel", "announce-ip", "announce-port", "announce-hostnames", "resolve-hostnames", "loadmodule",
)  # fmt: skip

RESERVED_SENTINEL_SETTINGS: Mapping[str, str] = {
    **dict.fromkeys(_DECIDED, "valkey-bootstrap sets it"),
    "monitor": "use --primary-name and --quorum",
    "quorum": "use --quorum",
    "port": "use --sentinel-port",
    **dict.fromkeys(("auth-pass", "auth-user"), "Sentinels get the login of --password-file and --user"),
    **dict.fromkeys(("requirepass", "sentinel-pass", "sentinel-user"), "use --sentinel-auth"),
}
"""Settings that ``--sentinel-set`` refuses, each with the reason. It also refuses those that ``--set`` does."""


@dataclass(frozen=True, slots=True)
class ModeInfo:
    """How clients find the server that has a key.

    Args:
        mode: the mode of the servers.
        primary_name: the name by which Sentinels know the primary, "" without Sentinels.
        sentinel_auth: whether Sentinels ask for the password, too.
    """

    mode: Mode = "cluster"
    primary_name: str = ""
    sentinel_auth: bool = False

    @classmethod
    def of(cls, mode: Mode, primary_name: str | None, *, sentinel_auth: bool) -> ModeInfo:
        """Return the discovery for these fields of a specification."""
        if mode != "sentinel":
            return cls(mode)
        return cls(mode, primary_name or DEFAULT_PRIMARY_NAME, sentinel_auth)

    @property
    def has_slots(self) -> bool:
        """Whether the keys are divided by slots."""
        return self.mode == "cluster"

    @property
    def title(self) -> str:
        """The word with which a headline begins."""
        return "Cluster" if self.has_slots else "Deployment"

    @property
    def served(self) -> str:
        """The words for a deployment that takes the writes of all keys."""
        return "all slots are served" if self.has_slots else "clients can write"

    @property
    def serving(self) -> str:
        """The same as `served`, in words that follow the deployment's name."""
        return "serves all slots" if self.has_slots else "takes writes"

    def as_dict(self) -> dict[str, Any]:
        """Return the fields that the JSON forms of plans and statuses have for it."""
        return {"mode": self.mode, "primary_name": self.primary_name or None, "sentinel_auth": self.sentinel_auth}


def majority(sentinels: int) -> int:
    """Return how many of these Sentinels have to vote for the one that promotes a replica."""
    return sentinels // 2 + 1


class _AnyNode(Protocol):
    """A node, planned or running."""

    @property
    def sentinel(self) -> bool: ...


N = TypeVar("N", bound=_AnyNode)


def contacts_of(nodes: Sequence[N]) -> Sequence[N]:
    """Return the nodes whose addresses clients are given: the Sentinels, or all nodes if there are none."""
    return [node for node in nodes if node.sentinel] or nodes
