"""`valkey-bootstrap delete`."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from dataclasses import replace
from typing import Any

import click

from valkey_bootstrap.cli import options, style
from valkey_bootstrap.cli.context import CliContext, take_clusters, take_place, typed
from valkey_bootstrap.cli.signals import report
from valkey_bootstrap.errors import BootstrapError, UsageError
from valkey_bootstrap.operations.lookup.cluster_query import ClusterQuery, no_cluster, similar_name
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.spec import ClusterSpec, RuntimeKind
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.runtimes import list_clusters
from valkey_bootstrap.runtimes.base import Record


@click.command(short_help="Delete a cluster and its data.")
@options.cluster_argument("[CLUSTER]...")
@click.option("--all", "all_", is_flag=True, help="Delete all clusters that this tool created.")
@click.option("--orphans", is_flag=True, help="Delete clusters that a killed `run` or program left behind.")
@click.option("--dry-run", is_flag=True, help="Only print which clusters would be deleted.")
@options.where_options
@options.output_options("text", "json", quiet="Print only warnings and errors.")
def delete(all_: bool, orphans: bool, dry_run: bool, **flags: Any) -> None:
    """Delete clusters with their servers, data and logs. The command does not ask for confirmation.

    Without a name, it deletes the only cluster.

    A cluster that does not exist is no error, unless its name looks like a typing mistake.
    """
    frame = CliContext(flags)
    given, default = take_clusters(flags)
    if sum((bool(given), all_, orphans)) > 1:
        raise UsageError("the name of a cluster, --all and --orphans cannot be combined", hint="give only one of them")
    # Several names are all looked up in the regular runtime and state root, even under `run`.
    runtime, state_root = take_place(flags, ClusterQuery(given if len(given) == 1 else ()))
    deletion = _Deletion(runtime, state_root, dry_run=dry_run)
    if all_ or orphans:
        frame.run(lambda: deletion.delete_listed(only_orphans=orphans))
    else:
        queries = [ClusterQuery((word,), typed=typed(), for_one_node="remove-node") for word in given]
        frame.run(lambda: deletion.delete_meant(queries or [ClusterQuery(default=default, typed=typed())]))
    notes = deletion.notes
    if not (deletion.deleted or deletion.doomed or notes or deletion.errors):
        notes = ["There is nothing to delete"]
    document = {"format_version": FORMAT_VERSION, "deleted": deletion.deleted}
    if dry_run:
        document |= {"dry_run": True, "would_delete": [record.name for record in deletion.doomed]}
        frame.show(document, _dry_run_text(deletion.doomed), told=notes)
    else:
        frame.show(document, told=[*(f'Deleted cluster "{name}"' for name in deletion.deleted), *notes])
    for error in deletion.errors[:-1]:
        report(error, frame.output)
    if deletion.errors:
        raise deletion.errors[-1]


def _dry_run_text(records: Sequence[Record]) -> list[str]:
    if not records:
        return []
    rows = [(record.name, _described(record)) for record in records]
    table = style.columns(rows, indent="  ", headed=False)
    return ["These clusters would be deleted with their data:", *table, "Nothing was changed."]


def _described(record: Record) -> str:
    if record.error:
        return record.error.message
    where = "in containers" if record.network else f"in {record.folder}"
    return f"{plural(len(record.nodes), 'node')}, {len(record.running)} running, {where}"


class _Deletion:
    """Deletes clusters and collects the results. An error with one cluster does not stop the others.

    A dry run only collects the clusters' records in `would_delete`.
    """

    def __init__(self, runtime: RuntimeKind, state_root: str | None, *, dry_run: bool) -> None:
        self._runtime = runtime
        self._state_root = state_root
        self._dry_run = dry_run
        self.deleted: list[str] = []
        self.doomed: list[Record] = []
        self.notes: list[str] = []
        self.errors: list[BootstrapError] = []
        self._missing: list[str] = []

    async def delete_listed(self, *, only_orphans: bool) -> None:
        from valkey_bootstrap.operations.lifecycle.delete import delete as delete_in
        from valkey_bootstrap.operations.lifecycle.delete import delete_orphan
        from valkey_bootstrap.operations.lookup.find import raise_first

        inventory = await list_clusters(self._runtime, state_root=self._state_root)
        raise_first(inventory.errors)
        chosen = [each for each in inventory.found if each.record.orphan or not only_orphans]
        if self._dry_run:
            self.doomed += [each.record for each in chosen]
            return
        delete_one = delete_orphan if only_orphans else delete_in
        for each in chosen:
            await self._attempt(each.record.name, delete_one(each.runtime, each.record.name))

    async def delete_meant(self, queries: Sequence[ClusterQuery]) -> None:
        from valkey_bootstrap import api

        # All names are checked before the first cluster is deleted.
        names = [await self._name_of(query) for query in queries]
        for name in dict.fromkeys(names):
            if self._dry_run:
                await self._look_up(name)
            else:
                await self._attempt(name, api.delete(name, runtime=self._runtime, state_root=self._state_root))
        if self._missing:
            await self._explain_missing(queries[0])

    async def _look_up(self, name: str) -> None:
        from valkey_bootstrap.operations.lookup.find import only, raise_first

        inventory = await list_clusters(self._runtime, state_root=self._state_root, name=name)
        if inventory.found:
            self.doomed.append(only(inventory.found, name).record)
        else:
            raise_first(inventory.errors)
            self._missing.append(name)

    async def _attempt(self, name: str, deletion: Awaitable[bool]) -> None:
        try:
            existed = await deletion
        except BootstrapError as error:
            self.errors.append(error)
            return
        if existed:
            self.deleted.append(name)
        else:
            self._missing.append(name)

    async def _explain_missing(self, query: ClusterQuery) -> None:
        """Add a note for each name that matches no cluster, or an error if it looks like a typo."""
        from valkey_bootstrap.operations.lookup.find import known_cluster

        inventory = await list_clusters(self._runtime, state_root=self._state_root)
        others = [known_cluster(each.record) for each in inventory.found]
        for name in self._missing:
            error = no_cluster(replace(query, clusters=(name,)), others)
            if similar_name(name, others):
                self.errors.append(error)
                continue
            note = f'There is no cluster "{name}": nothing to delete'
            if others:
                note += f" ({error.hint})"
            if inventory.stopped_engine:
                note += "; if it is in containers, start Docker first"
            self.notes.append(note)

    async def _name_of(self, query: ClusterQuery) -> str:
        """Resolve a query to a cluster name. An explicitly named cluster need not exist."""
        from valkey_bootstrap.operations.lookup.find import find_any

        if query.name:
            ClusterSpec(name=query.name).check()
            return query.name
        found = await find_any(query, self._runtime, state_root=self._state_root, stopped=False)
        if isinstance(found, tuple):
            raise UsageError(
                f"no cluster that this tool created runs at {found[0]}",
                code="not-ours",
                hint="only clusters that this tool created can be deleted: see `valkey-bootstrap list`",
            )
        return found.record.name
