"""`valkey-bootstrap delete`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import click

from valkey_bootstrap.cli import options, style
from valkey_bootstrap.cli.cluster_arguments import pop_clusters, pop_location, with_scope
from valkey_bootstrap.cli.context import CliContext
from valkey_bootstrap.cli.flag_values import raw_args
from valkey_bootstrap.cli.help_format import GroupedCommand
from valkey_bootstrap.cli.signals import print_error
from valkey_bootstrap.cli.style import Prose
from valkey_bootstrap.config.project import is_outside_project
from valkey_bootstrap.errors import BootstrapError, UsageError
from valkey_bootstrap.events import Observer
from valkey_bootstrap.operations.lookup.cluster_query import (
    ClusterQuery,
    check_unnamed_deletion,
    find_similar_name,
    no_cluster_error,
)
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.spec_fields import RuntimeKind
from valkey_bootstrap.reconcile.connections.urls import url_to_address
from valkey_bootstrap.runtimes import list_clusters
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.text import plural


@click.command(cls=GroupedCommand, short_help="Delete a cluster and its data.")
@options.cluster_argument("[CLUSTER]...")
@click.option("--all", "all_", is_flag=True, help="Delete all clusters that this tool created.")
@click.option(
    "--orphans", is_flag=True, help="Delete clusters left behind by a killed `run` or application, or kept for reuse."
)
@click.option("--dry-run", is_flag=True, help="Only print which clusters would be deleted.")
# The command never asks, but scripts pass these out of habit.
@click.option("--yes", "-y", is_flag=True, hidden=True, expose_value=False)
@options.location_options
@options.output_options("text", "json", quiet="Print only warnings and errors.")
def delete(all_: bool, orphans: bool, dry_run: bool, **flags: Any) -> None:
    """Delete clusters with their servers, data and logs. The command does not ask for confirmation.

    Without a name, it deletes the only cluster, unless another project created it. If pyproject.toml names a cluster,
    only the project's clusters count. Under `run`, it deletes the cluster that `run` created.

    Your own containers on a cluster's network are detached from it, and otherwise left alone.

    Deleting a cluster that does not exist is not an error, unless the name looks like a typo.
    """
    ctx = CliContext(flags)
    config = flags["config"]
    has_name = flags["words"] or flags["cluster"] is not None or (config and "name" in config.fields)
    clusters, default = pop_clusters(flags)
    clusters = tuple(map(url_to_address, clusters))
    default = url_to_address(default)
    if sum((bool(clusters), all_, orphans)) > 1:
        raise UsageError("a cluster name, --all and --orphans cannot be combined", hint="pass only one of them")
    queries = [ClusterQuery((cluster,), argv=raw_args(), node_command="remove-node") for cluster in clusters]
    if not (all_ or orphans or (clusters and has_name)):
        # Here `clusters` can only be the default name, which a --config file without a name stands for.
        unnamed = ClusterQuery(clusters, default=default, argv=raw_args(), deletes=True, is_foreign=is_outside_project)
        queries = [with_scope(unnamed, ctx.output)]
    # Several names are all looked up in the regular runtime and state root, even under `run`.
    runtime, state_root = pop_location(flags, queries[0] if len(queries) == 1 else ClusterQuery())
    deleter = _ClusterDeleter(runtime, state_root, ctx.progress, dry_run=dry_run)
    if queries:
        ctx.run(lambda: deleter.delete_matching(queries))
    else:
        ctx.run(lambda: deleter.delete_all(only_orphans=orphans))
    notes = deleter.notes
    if not (deleter.deleted or deleter.would_delete or notes or deleter.errors):
        notes = ["There is nothing to delete"]
    document = {"format_version": FORMAT_VERSION, "deleted": [entry.name for entry in deleter.deleted]}
    if dry_run:
        document |= {"dry_run": True, "would_delete": [record.name for record in deleter.would_delete]}
        ctx.show(document, _format_dry_run(deleter.would_delete), messages=notes)
    else:
        ctx.show(document, messages=[*(f'Deleted {noun} "{name}"' for name, noun in deleter.deleted), *notes])
    for error in deleter.errors[:-1]:
        print_error(error, ctx.output)
    if deleter.errors:
        raise deleter.errors[-1]


def _format_dry_run(records: Sequence[Record]) -> list[str]:
    if not records:
        return []
    rows = [(record.name, _describe_record(record)) for record in records]
    table = style.format_table(rows, indent="  ", has_header=False)
    return ["These clusters would be deleted with their data:", *map(Prose, table), "Nothing was changed."]


def _describe_record(record: Record) -> str:
    if record.error:
        return record.error.message
    location = "in containers" if record.network else f"in {record.folder}"
    return f"{plural(len(record.nodes), 'node')}, {len(record.running)} running, {location}"


class _Deleted(NamedTuple):
    name: str
    noun: str


class _ClusterDeleter:
    """Deletes clusters and collects the results. An error with one cluster does not stop the others.

    A dry run only collects the clusters' records in `would_delete`.
    """

    def __init__(self, runtime: RuntimeKind, state_root: str | None, observer: Observer, *, dry_run: bool) -> None:
        self._runtime = runtime
        self._state_root = state_root
        self._observer = observer
        self._dry_run = dry_run
        self.deleted: list[_Deleted] = []
        self.would_delete: list[Record] = []
        self.notes: list[str] = []
        self.errors: list[BootstrapError] = []
        self._missing: list[str] = []

    async def delete_all(self, *, only_orphans: bool) -> None:
        from valkey_bootstrap.operations.lifecycle.delete import delete as delete_cluster
        from valkey_bootstrap.operations.lifecycle.delete import delete_orphan
        from valkey_bootstrap.operations.lookup.find import raise_engine_error

        inventory = await list_clusters(self._runtime, state_root=self._state_root)
        raise_engine_error(inventory.errors)
        if inventory.skipped_engine:
            self.notes.append(f"note: {inventory.skipped_engine.problem}: containers are not deleted")
        targets = [listed for listed in inventory.clusters if listed.record.orphan or not only_orphans]
        if self._dry_run:
            self.would_delete += [listed.record for listed in targets]
            return
        delete_one = delete_orphan if only_orphans else delete_cluster
        for listed in targets:
            name = listed.record.name
            try:
                existed = await delete_one(listed.runtime, name, self._observer)
            except BootstrapError as error:
                self.errors.append(error)
                continue
            if existed:
                self.deleted.append(_Deleted(name, listed.record.discovery.noun))

    async def delete_matching(self, queries: Sequence[ClusterQuery]) -> None:
        # All names are checked before the first cluster is deleted.
        names = [await self._resolve_name(query) for query in queries]
        for name in dict.fromkeys(names):
            if self._dry_run:
                await self._preview_delete(name)
            else:
                await self._try_delete(name)
        if self._missing:
            await self._explain_missing(queries[0])

    async def _preview_delete(self, name: str) -> None:
        from valkey_bootstrap.operations.lookup.find import raise_engine_error, require_single_cluster

        inventory = await list_clusters(self._runtime, state_root=self._state_root, name=name)
        if inventory.clusters:
            self.would_delete.append(require_single_cluster(inventory.clusters, name).record)
        else:
            raise_engine_error(inventory.errors)
            self._missing.append(name)

    async def _try_delete(self, name: str) -> None:
        from valkey_bootstrap.operations.lifecycle.delete import delete_by_name

        try:
            inventory = await list_clusters(self._runtime, state_root=self._state_root, name=name)
            existed = await delete_by_name(name, inventory, self._observer)
        except BootstrapError as error:
            self.errors.append(error)
            return
        if existed:
            noun = next((listed.record.discovery.noun for listed in inventory.clusters), "cluster")
            self.deleted.append(_Deleted(name, noun))
        else:
            self._missing.append(name)

    async def _explain_missing(self, query: ClusterQuery) -> None:
        """Add a note for each name that matches no cluster, or an error if it looks like a typo."""
        from valkey_bootstrap.operations.lookup.find import known_cluster

        inventory = await list_clusters(self._runtime, state_root=self._state_root)
        others = [known_cluster(listed.record) for listed in inventory.clusters]
        for name in self._missing:
            error = no_cluster_error(replace(query, clusters=(name,)), others)
            if find_similar_name(name, others):
                self.errors.append(error)
                continue
            note = f'There is no cluster "{name}": nothing to delete'
            if others:
                note += f" ({error.cli_hint})"
            if inventory.skipped_engine:
                note += f"; if it is in containers, first {inventory.skipped_engine.remedy}"
            self.notes.append(note)

    async def _resolve_name(self, query: ClusterQuery) -> str:
        """Resolve a query to a cluster name. An explicitly named cluster need not exist."""
        from valkey_bootstrap.operations.lookup.find import find_cluster_or_seeds, known_in_project

        if query.run or (query.clusters and query.deletes):
            name = query.run.name if query.run else query.name
            inventory = await list_clusters(self._runtime, state_root=self._state_root, name=name)
            check_unnamed_deletion(query, [await known_in_project(query, each.record) for each in inventory.clusters])
            return name
        if query.name:
            ClusterSpec(name=query.name).check()
            return query.name
        target = await find_cluster_or_seeds(query, self._runtime, state_root=self._state_root, stopped=False)
        if isinstance(target, tuple):
            raise UsageError(
                f"no cluster that this tool created is running at {target[0]}",
                code="not-ours",
                hint="only clusters that this tool created can be deleted: see `valkey-bootstrap list`",
            )
        return target.record.name
