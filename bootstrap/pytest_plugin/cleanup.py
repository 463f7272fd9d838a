"""Deletes the clusters of earlier sessions. `leftovers` decides which ones."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from valkey_bootstrap import blocking
from valkey_bootstrap.errors import BootstrapError, Conflict, RuntimeUnavailable
from valkey_bootstrap.planning.spec import ClusterSpec, RuntimeKind, explicit_ports
from valkey_bootstrap.pytest_plugin import leftovers
from valkey_bootstrap.pytest_plugin.summary import warn
from valkey_bootstrap.runtimes import list_clusters, runtime_for
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.runtimes.owners import is_kept

if TYPE_CHECKING:
    import pytest

_RUNTIMES: frozenset[RuntimeKind] = frozenset({"docker", "process"})


def possible_runtimes(spec: ClusterSpec) -> set[RuntimeKind]:
    return {kind for kind in _RUNTIMES if spec.runtime in (kind, "auto")}


def delete_leftovers(
    config: pytest.Config, spec: ClusterSpec, runtimes: Collection[RuntimeKind], prefix: str, *, reuses: bool
) -> None:
    """Delete the clusters of killed sessions, whose names have this prefix, and the kept ones that are unwanted."""
    project = leftovers.project_prefix(config.rootpath)
    records = _list_records(spec, runtimes)
    if not reuses:
        records += _list_kept_elsewhere(spec, project)
    abandoned = [record for record in records if record.name.startswith(prefix) and leftovers.is_abandoned(record)]
    kept = [record for record in records if is_kept(record.name)]
    unwanted = [record for record in kept if leftovers.is_unwanted(record, project, reuses=reuses)]
    _delete(config, spec, [*abandoned, *unwanted])


def delete_replaced(config: pytest.Config, spec: ClusterSpec, request: leftovers.ReuseRequest) -> None:
    """Make room for a kept cluster with new options."""
    records = _list_records(spec, possible_runtimes(spec))
    if leftovers.is_new_request(request, records):
        records += _list_kept_elsewhere(spec, request.project)
        _delete(config, spec, leftovers.choose_replaced(request, records, has_fixed_ports=bool(explicit_ports(spec))))


def _list_records(spec: ClusterSpec, runtimes: Collection[RuntimeKind]) -> list[Record]:
    if not runtimes:
        return []  # `create` reports the invalid runtime
    runtime = "auto" if len(runtimes) > 1 else next(iter(runtimes))
    try:
        return list(blocking.clusters(runtime=runtime, state_root=spec.state_root))
    except RuntimeUnavailable:
        return []  # `create` reports this if it needs that runtime


def _list_kept_elsewhere(spec: ClusterSpec, project: str) -> Sequence[Record]:
    """List a project's kept clusters in the runtime that a specification does not use, if it has any there."""
    for kind in leftovers.runtimes_with_kept_clusters(project, spec.state_root) - possible_runtimes(spec):
        try:
            inventory = blocking.run(partial(list_clusters, kind, state_root=spec.state_root, optional_engine=True))
        except RuntimeUnavailable:
            break
        return [listed.record for listed in inventory.clusters if listed.record.name.startswith(project)]
    return ()


def _delete(config: pytest.Config, spec: ClusterSpec, records: Iterable[Record]) -> None:
    for record in records:
        kind: RuntimeKind = "docker" if record.runtime == "docker" else "process"
        try:
            if is_kept(record.name) and record.orphan:
                blocking.run(partial(_delete_unless_adopted, spec, kind, record.name))
            else:
                blocking.delete(record.name, runtime=kind, state_root=spec.state_root)
        except Conflict:
            pass  # Another session is deleting or adopting the same cluster.
        except BootstrapError as error:
            warn(config, f"a cluster from an earlier run was not deleted: {error.message}; {error.cli_hint}")


async def _delete_unless_adopted(spec: ClusterSpec, kind: RuntimeKind, name: str) -> None:
    from valkey_bootstrap.operations.lifecycle.delete import delete_orphan

    await delete_orphan(runtime_for(spec, kind), name)
