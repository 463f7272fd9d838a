"""Finds and deletes kept clusters. `retention` decides which ones."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from valkey_bootstrap import runtimes
from valkey_bootstrap.errors import BootstrapError, Conflict, RuntimeUnavailable
from valkey_bootstrap.operations.reuse.retention import describe_expiry, is_idle
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.spec_fields import RuntimeKind, StateRoot, process_only_field
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.runtimes.owners import KEPT_PREFIX, is_kept
from valkey_bootstrap.runtimes.secret_files import has_container_secrets
from valkey_bootstrap.runtimes.state_root import resolve_state_root
from valkey_bootstrap.text import listing, plural

NEEDS_PORTS = "a new cluster needs the same ports"

_BLOCKED_SOCKET_ERRORS = (RuntimeError, UserWarning)
"""What pytest-socket raises for a connection to the engine. It is the warning if warnings are treated as errors."""


@dataclass(slots=True)
class Pruner:
    """Deletes kept clusters, and tells the user. A failure is only a warning, since the tests may not be affected."""

    state_root: StateRoot
    note: Callable[[str], None]
    warn: Callable[[str], None]
    announce: Callable[[str], None] = lambda _line: None
    """Shows a line immediately, unlike pytest's `note`. Deleting the containers of a cluster takes seconds."""
    postponed: list[Record] = field(default_factory=list)
    """The expired clusters that this test run may still ask for."""

    def find_runtimes(self, spec: ClusterSpec, project: str) -> set[RuntimeKind]:
        """Return the runtimes in which to look for kept clusters. This reads only the state directory.

        If `spec` rules out containers, the engine may hang or be forbidden. Then only the containers with the name
        prefix `project` are a reason to contact it, and none are if that is "".
        """
        kinds: set[RuntimeKind] = set()
        rules_out_containers = spec.runtime == "process" or process_only_field(spec)
        prefix = project if rules_out_containers else KEPT_PREFIX
        if prefix and has_container_secrets(self.state_root, f"{prefix}*"):
            kinds.add("docker")
        with suppress(OSError):  # `create` reports it
            if any(resolve_state_root(self.state_root).glob(f"{KEPT_PREFIX}*")):
                kinds.add("process")
        return kinds

    async def list_kept(self, kinds: Collection[str]) -> list[Record]:
        """Return the kept clusters of those runtimes that can be queried."""
        records: list[Record] = []
        for kind in sorted(kinds):
            try:
                inventory = await runtimes.list_clusters(kind, state_root=self.state_root, optional_engine=True)
            except RuntimeUnavailable:
                continue  # `create` reports this if it needs that runtime
            except _BLOCKED_SOCKET_ERRORS as error:
                self.warn(f"kept clusters were not listed ({error}); delete them: `valkey-bootstrap delete --orphans`")
                continue
            records += [listed.record for listed in inventory.clusters]
        return [record for record in records if is_kept(record.name) and not record.error]

    async def delete_expired(self, kept: Sequence[Record], *, wanted: str = "") -> None:
        """Delete those that have expired. Idle ones with the name prefix `wanted` are left to `delete_postponed`."""
        by_reason: dict[str, list[Record]] = defaultdict(list)
        for record in kept:
            reason = describe_expiry(record)
            if not reason:
                continue
            if wanted and is_idle(record) and record.name.startswith(wanted):
                self.postponed.append(record)
            else:
                by_reason[reason].append(record)
        if by_reason:
            self.announce(f"deleting {plural(sum(map(len, by_reason.values())), 'expired kept cluster')} ...")
        for reason, records in by_reason.items():
            await self.delete(records, reason)

    async def delete_postponed(self) -> None:
        """Delete the `postponed` clusters that have not been used since."""
        owners = {record.name: record.owner for record in self.postponed}
        kept = await self.list_kept({record.runtime for record in self.postponed})
        self.postponed.clear()
        await self.delete_expired([record for record in kept if owners.get(record.name) == record.owner])

    async def delete(self, records: Sequence[Record], reason: str) -> None:
        deleted = [record.name for record in records if await self.delete_silently(record)]
        if deleted:
            self.note(f"deleted {plural(len(deleted), 'kept cluster')} ({listing(deleted)}): {reason}")

    async def delete_silently(self, record: Record) -> bool:
        """Delete a cluster, and return whether this call did. An idle one is spared if it has since been adopted."""
        from valkey_bootstrap.operations.lifecycle.delete import delete, delete_orphan

        delete_cluster = delete_orphan if record.orphan else delete
        try:
            return await delete_cluster(self.runtime_of(record), record.name)
        except Conflict:
            pass  # Another test run is deleting or adopting the same cluster.
        except BootstrapError as error:
            self.warn(f'the kept cluster "{record.name}" was not deleted: {error.message}; {error.cli_hint}')
        return False

    def runtime_of(self, record: Record) -> Runtime:
        return runtimes.runtime_for(ClusterSpec(state_root=self.state_root), record.runtime)
