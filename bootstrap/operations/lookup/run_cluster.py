"""Tells the command of `run` which cluster is its own, also if that is in another state folder than usual."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from valkey_bootstrap.planning.spec import RuntimeKind
    from valkey_bootstrap.reconcile.deployment import Deployment

VARIABLE = "VALKEY_BOOTSTRAP_RUN"


class RunCluster(NamedTuple):
    """The cluster that `run` has provided, with all that is needed to find it."""

    name: str
    runtime: RuntimeKind
    state_root: str
    created_at: str

    def as_variable(self) -> dict[str, str]:
        return {VARIABLE: json.dumps(self._asdict())}

    def is_same(self, other: Deployment) -> bool:
        """Another runtime or state folder may have a cluster of the same name, but not of the same age."""
        from valkey_bootstrap.reconcile.deployment import ManagedDeployment

        return isinstance(other, ManagedDeployment) and (other.name, other.record.created_at) == (
            self.name,
            self.created_at,
        )


def run_cluster() -> RunCluster | None:
    """Return the cluster of the `run` that has started this process, None if there is none."""
    try:
        document = json.loads(os.environ[VARIABLE])
        return RunCluster(*(document[name] for name in RunCluster._fields))
    except (KeyError, TypeError, ValueError):
        # The variable is not set, or not by `run`.
        return None
