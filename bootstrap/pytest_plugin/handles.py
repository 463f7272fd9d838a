"""The pytest plugin's handles for a shared cluster and for that of `run`. Tests get them in a blocking handle."""

from __future__ import annotations

from typing import Any, NoReturn

from valkey_bootstrap.api import Cluster, make_sources
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.loop_threads import run
from valkey_bootstrap.operations.nodes.port_conflicts import find_taken_host_ports
from valkey_bootstrap.reconcile.deployment import Deployment, require_managed


class SharedHandle(Cluster):
    """A cluster that all workers use, so that a fault would hit their tests too."""

    async def _inject_fault(self, *_args: object, **_options: object) -> NoReturn:
        hint = "omit --valkey-shared, or get a cluster from `valkey_cluster_factory`"
        raise UsageError("this cluster is shared with other workers", code="fault-impossible", hint=hint)


class RunHandle(Cluster):
    """The cluster of `valkey-bootstrap run`. A reset loads the seed data in its record, as the CLI does."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        self._has_taken_ports = bool(run(lambda: find_taken_host_ports(deployment)))

    async def reset(self, **options: Any) -> None:
        from valkey_bootstrap.operations.lifecycle.seed_data import recorded_sources

        if options.get("from_") is None and not (self._sources and self._sources.was_loaded):
            locations = recorded_sources(require_managed(self._deployment).record)
            self._sources = make_sources(locations, options.get("from_login"))
        await super().reset(**options)
