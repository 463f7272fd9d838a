"""Defines `HealthChecker`, the interface to the way in which the nodes of a deployment work together."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from valkey_bootstrap.planning.plan import Role
from valkey_bootstrap.planning.slots import SlotRange
from valkey_bootstrap.reconcile.nodes import NodeClient
from valkey_bootstrap.reconcile.rules.cluster_health import RedundancyGap
from valkey_bootstrap.reconcile.rules.convergence import HealthReport
from valkey_bootstrap.reconcile.rules.views import View, Views


class RoleInfo(NamedTuple):
    """What a node does in its deployment, as it or the other nodes report it; see `NodeStatus`."""

    id: str = ""
    role: Role | None = None
    slots: tuple[SlotRange, ...] = ()
    primary: str | None = None


class HealthChecker(Protocol):
    """Asks the nodes of one deployment for their state, and judges it. Only the asking is not pure.

    The views may be those of some nodes only. `operations.drivers` has what differs between topologies when servers
    start, stop and change their roles.
    """

    async def poll(self, name: str, client: NodeClient) -> View:
        """Ask a node for its state. Return `PollFailure`, not an error, if that fails."""

    def agree(self, views: Views) -> HealthReport:
        """Judge whether everything is as it should be. Commands that change something wait for that."""

    def judge(self, views: Views, refusals: Mapping[str, str], before: Views | None) -> HealthReport:
        """Judge the health for users. Unlike in `agree`, what ends by itself is no fault.

        `refusals` are those of `refused_writes`, and `before` is an earlier poll.
        """

    def summarize(self, agreement: HealthReport, total: int) -> str:
        """Describe what `total` nodes still lack, in one short line."""

    def gaps(self, views: Views, agreement: HealthReport) -> tuple[RedundancyGap, ...]:
        """Return where redundancy is lost."""

    def unserved(self, views: Views, refusals: Mapping[str, str], before: Views | None = None) -> str:
        """Return why clients cannot write every key, "" if they can."""

    def parts(self, views: Views) -> Mapping[str, RoleInfo]:
        """Return the part of each node. Those of which nothing is known are left out."""

    def is_changing(self, views: Views) -> bool:
        """Return whether the views only disagree in a way that another poll, a moment later, may not show."""
