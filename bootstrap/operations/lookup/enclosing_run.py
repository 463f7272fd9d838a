"""Lets the child process of `run` identify its cluster, even in a non-default state directory."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from valkey_bootstrap.planning.spec import RuntimeKind
    from valkey_bootstrap.reconcile.deployment import Deployment

RUN_ENV_VAR = "VALKEY_BOOTSTRAP_RUN"

disruption_callbacks: list[Callable[[Deployment], None]] = []
"""Called before any handle's fault, stop, restart or failover, to warn if it misses the cluster of `run`."""


class RunCluster(NamedTuple):
    """The cluster that `run` provides, with everything needed to find it."""

    name: str
    runtime: RuntimeKind
    state_root: str
    created_at: str
    temporary: bool = False  # whether `run` created the cluster

    def as_env(self) -> dict[str, str]:
        return {RUN_ENV_VAR: json.dumps(self._asdict())}

    def is_same(self, other: Deployment) -> bool:
        """Compare name and creation time: another runtime or state directory may have a cluster of the same name."""
        from valkey_bootstrap.reconcile.deployment import ManagedDeployment

        return isinstance(other, ManagedDeployment) and (other.name, other.record.created_at) == (
            self.name,
            self.created_at,
        )


def current_run_cluster() -> RunCluster | None:
    """Return the cluster of the `run` command that started this process, or None."""
    try:
        document = json.loads(os.environ[RUN_ENV_VAR])
        return RunCluster(**{name: document[name] for name in RunCluster._fields if name in document})
    except (KeyError, TypeError, ValueError):
        # The environment variable is unset, or was not set by `run`.
        return None
