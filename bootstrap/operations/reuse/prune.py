"""Finds and deletes kept clusters. `retention` decides which ones."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass

from valkey_bootstrap import runtimes
from valkey_bootstrap.errors import BootstrapError, Conflict, RuntimeUnavailable
from valkey_bootstrap.operations.reuse import retention
from valkey_bootstrap.operations.reuse.request import ReuseRequest
from valkey_bootstrap.planning.spec import ClusterSpec, RuntimeKind, StateRoot, explicit_ports
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.runtimes.file_locks import resolve_state_root
from valkey_bootstrap.runtimes.owners import is_kept
from valkey_bootstrap.runtimes.secret_files import has_container_secrets


@dataclass(frozen=True, slots=True)
class Pruner:
    """Deletes kept clusters. A failure is only a warning, since the tests may not be affected."""

    state_root: StateRoot
    warn: Callable[[str], None]

    def find_runtimes(self, prefix: str) -> set[RuntimeKind]:
        """Return which runtimes have kept clusters with this prefix, according to the state directory alone."""
        kinds: set[RuntimeKind] = set()
        if has_container_secrets(self.state_root, f"{prefix}*"):
            kinds.add("docker")
        with suppress(OSError):  # `create` reports it
            if any(resolve_state_root(self.state_root).glob(f"{prefix}*")):
                kinds.add("process")
        return kinds

    async def list_kept(self, kinds: Collection[str]) -> list[Record]:
        """Return the kept clusters of those runtimes that respond."""
        records: list[Record] = []
        for kind in sorted(kinds):
            with suppress(RuntimeUnavailable):  # `create` reports this if it needs that runtime
                inventory = await runtimes.list_clusters(kind, state_root=self.state_root, optional_engine=True)
                records += [listed.record for listed in inventory.clusters]
        return [record for record in records if is_kept(record.name) and not record.error]

    async def make_room(self, spec: ClusterSpec, request: ReuseRequest, runtime: str) -> None:
        """Delete the clusters that a kept cluster with new options replaces."""
        records = await self.list_kept({runtime, *self.find_runtimes(request.project)})
        if retention.is_new_request(request, records):
            await self.delete(retention.choose_replaced(request, records, has_fixed_ports=bool(explicit_ports(spec))))

    async def delete(self, records: Iterable[Record]) -> None:
        from valkey_bootstrap.operations.lifecycle.delete import delete, delete_orphan

        for record in records:
            runtime = runtimes.runtime_for(ClusterSpec(state_root=self.state_root), record.runtime)
            delete_one = delete_orphan if record.orphan else delete
            try:
                await delete_one(runtime, record.name)
            except Conflict:
                pass  # Another session is deleting or adopting the same cluster.
            except BootstrapError as error:
                self.warn(f"a cluster from an earlier run was not deleted: {error.message}; {error.cli_hint}")
