"""Checks that the binary about to start nodes is compatible with their data files and with the running servers.

A package manager may have replaced or removed the recorded binary, and an image tag may now refer to another image.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Self

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.nodes.data_files import inspect_data
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.server_versions import (
    Release,
    can_read_rdb,
    can_transfer_keys,
    describe_rdb_readers,
    is_bus_compatible,
    is_untested,
    listed_rdb_version,
    rdb_version_of,
)
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.reconcile.capabilities import with_rdb_versions
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.rules.views import NodeView, responding_servers
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.text import listing


@dataclass(frozen=True, slots=True)
class VersionCheck:
    """Compares the binary that is about to start nodes with the cluster's existing servers and files.

    Args:
        new: that binary, with the RDB version that it writes.
        replaced: node name -> the different binary that it last ran. New nodes are omitted.
        running: the views of the running nodes, with their RDB versions.
        stored: the name of a stopped node -> the RDB version of its files.
    """

    record: Record
    new: ServerInfo
    replaced: Mapping[str, ServerInfo]
    running: Mapping[str, NodeView]
    stored: Mapping[str, int]

    @classmethod
    async def collect(
        cls, new: ServerInfo, names: Collection[str], record: Record, runtime: Runtime, clients: Clients
    ) -> Self:
        """Collect the RDB versions of the binary, the running servers and the stopped servers' files."""
        running = clients.only(record.running)
        nodes = await with_rdb_versions(responding_servers(await running.poll_with_retries()), running)
        with_files = record.with_files
        replaced = {name: _last_binary(name, record, nodes) for name in names if name in with_files}
        stopped = [name for name in names if name not in nodes and name in with_files]
        stored = {name: await stored_rdb_version(name, record, runtime) for name in stopped}
        return cls(record, await with_rdb_version(new, runtime), replaced, nodes, stored)

    def find_unreadable(self) -> dict[str, str]:
        """Return the nodes whose data the new binary cannot read, each with the server versions that can."""
        unreadable = {
            name: describe_rdb_readers(version)
            for name, version in self.stored.items()
            if not can_read_rdb(self.new, version)
        }
        for name, view in self.running.items():
            if not can_transfer_keys(view, self.new):
                unreadable[name] = describe_rdb_readers(rdb_version_of(view))
        if is_untested(self.new):
            return unreadable
        # Also consult the table of known versions. A server only reports the format of individual keys, which may be
        # older than that of its files. And the start of an AOF says nothing about the commands appended later.
        for name in (*self.stored, *self.running):
            writer = _last_binary(name, self.record, self.running)
            if not can_transfer_keys(writer, self.new):
                unreadable.setdefault(name, describe_rdb_readers(listed_rdb_version(writer)))
        return unreadable

    def require_compatible_bus(self) -> None:
        """Raise `Conflict` if the new binary would share the cluster bus with an incompatible server."""
        if len(self.record.nodes) == 1 and self.replaced.keys() == {self.record.nodes[0].name}:
            return
        for name, other in self._current_releases().items():
            if not is_bus_compatible(self.new, other):
                raise Conflict(
                    f"{self.new} and {name} cannot be in the same cluster, even briefly",
                    code="incompatible-servers",
                    hint=f"stay with {other.flavor}; or create another cluster and `load` the keys into it",
                )

    def _current_releases(self) -> dict[str, Release]:
        """Return the running and the replaced releases, by name. The running ones have reported their RDB versions."""
        replaced: dict[str, Release] = {str(binary): binary for binary in self.replaced.values()}
        return replaced | {view.server: view for view in self.running.values()}

    def warn_if_irreversible(self, reporter: Reporter) -> None:
        earlier = self._current_releases()
        too_old = [name for name, old in earlier.items() if not can_transfer_keys(self.new, old)]
        other_series = [name for name, old in earlier.items() if old.version[:2] != self.new.version[:2]]
        if too_old:
            reporter.warn_once(f"this cannot be undone: {listing(sorted(too_old))} cannot read what {self.new} writes")
        elif other_series and is_untested(self.new):
            reason = f"{self.new} is newer than the servers that this tool was tested with"
            reporter.warn_once(f"this may not be reversible: {reason}")


def _last_binary(name: str, record: Record, running: Mapping[str, NodeView]) -> ServerInfo:
    """Return the binary that a node runs or last ran. What a running server reports overrides the record."""
    recorded = record.program_of(name)
    if name in running and running[name].server != str(recorded):
        return ServerInfo(running[name].flavor, running[name].version, recorded.path)
    return recorded


async def with_rdb_version(binary: ServerInfo, runtime: Runtime) -> ServerInfo:
    return replace(binary, snapshot_format=await runtime.ask_format(binary))


async def stored_rdb_version(name: str, record: Record, runtime: Runtime) -> int:
    """Return the RDB version of the snapshot that a stopped node would load, or 0 if it is missing or corrupt."""
    if record.network is not None and name not in record.programs:
        # Without a container, its volume cannot be read.
        return listed_rdb_version(record.program_of(name))
    data = await inspect_data(runtime, record, [name])
    return data[name].rdb_version


async def check_binary(
    plan: Plan, names: Collection[str], record: Record, runtime: Runtime, clients: Clients, reporter: Reporter
) -> None:
    """Refuse to start nodes with a different binary if it is incompatible, and warn if it is compatible.

    `upgrade` does its own check, since there the user has asked for a different binary.
    """
    if record.upgrading:
        return
    changing = await _nodes_changing_binary(plan.server, names, record, clients)
    if not changing:
        return
    check = await VersionCheck.collect(plan.server, changing, record, runtime, clients)
    unreadable = check.find_unreadable()
    if unreadable:
        raise unreadable_error(plan.server, unreadable, record)
    check.require_compatible_bus()
    for old in dict.fromkeys(check.replaced.values()):
        reporter.warn_once(f"{_describe(plan.server, old)} replaces {_describe(old, plan.server)}")
    if not check.replaced:
        current = [_last_binary(name, record, check.running) for name in sorted(record.with_files)]
        for old in dict.fromkeys(binary for binary in current if not binary.is_same(plan.server)):
            reporter.warn_once(f"new nodes run {_describe(plan.server, old)}, unlike {_describe(old, plan.server)}")
    check.warn_if_irreversible(reporter)


async def _nodes_changing_binary(
    binary: ServerInfo, names: Collection[str], record: Record, clients: Clients
) -> list[str]:
    """Return the named nodes that last ran a different binary. New nodes are included if any node did."""
    # A container keeps its image.
    names = [name for name in names if record.network is None or name not in record.programs]
    with_files = record.with_files
    # New nodes are compared with all others.
    to_poll = record.running.intersection(names) if with_files.issuperset(names) else record.running
    running = responding_servers(await clients.only(to_poll).poll_with_retries())
    differing = {name for name in with_files if not binary.is_same(_last_binary(name, record, running))}
    return [name for name in names if name in differing or (differing and name not in with_files)]


async def require_readable_format(plan: Plan, names: Collection[str], record: Record, runtime: Runtime) -> None:
    """Raise `Conflict` if servers failed to load their files because of the RDB version, not because of corruption."""
    binary = await with_rdb_version(plan.server, runtime)
    versions = {name: await stored_rdb_version(name, record, runtime) for name in names}
    unreadable = {
        name: describe_rdb_readers(version) for name, version in versions.items() if not can_read_rdb(binary, version)
    }
    if unreadable:
        raise unreadable_error(binary, unreadable, record)


def unreadable_error(binary: ServerInfo, unreadable: Mapping[str, str], record: Record) -> Conflict:
    """Return the error for a binary that cannot read some nodes' data. `unreadable` maps them to versions that can."""
    name, readers = next(iter(unreadable.items()))
    writer = record.program_of(name)
    flag, placeholder = ("--server", "PATH") if record.network is None else ("--image", "IMAGE")
    upgrade = f"valkey-bootstrap upgrade {record.name} {flag}"
    hint = f"specify a compatible server: `{upgrade} {placeholder}`"
    if not record.discovery.cluster_mode:
        # Only clusters can be upgraded.
        needed = "a compatible server" if writer.is_same(binary) else writer
        hint = f"reinstall {needed} as {record.server_path}"
    elif writer.path != record.server_path:
        hint = f"continue with the server that wrote it: `{upgrade} {shlex.quote(writer.path)}`"
    elif not writer.is_same(binary):
        hint = f"reinstall {writer} as {writer.path}; or {hint}"
    return Conflict(
        f"{binary.path} is {binary}, which cannot read the data of {listing(list(unreadable), 3)}: "
        f"that requires {readers}",
        code="older-server",
        hint=hint,
    )


def _describe(binary: ServerInfo, other: ServerInfo) -> str:
    """Describe a binary in just enough detail to distinguish it from `other`."""
    if binary.path != other.path:
        return f"{binary} ({binary.path})"
    if str(binary) == str(other):
        return f"{binary} (build {binary.build.removeprefix('sha256:')[:12]})"
    return str(binary)
