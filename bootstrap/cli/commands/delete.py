"""`valkey-bootstrap delete`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from valkey_bootstrap.cli import options, style
from valkey_bootstrap.cli.cluster_arguments import pop_query
from valkey_bootstrap.cli.context import CliContext
from valkey_bootstrap.cli.flag_values import is_from_command_line
from valkey_bootstrap.cli.help_format import GroupedCommand
from valkey_bootstrap.cli.signals import print_error
from valkey_bootstrap.cli.style import Prose
from valkey_bootstrap.config.project import is_outside_project
from valkey_bootstrap.errors import BootstrapError, Conflict, UsageError
from valkey_bootstrap.events import Observer
from valkey_bootstrap.operations.lookup.cluster_query import ClusterQuery, Location
from valkey_bootstrap.operations.lookup.selection_errors import find_similar_name, unknown_name_error
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.server_config import NODES_FILE
from valkey_bootstrap.runtimes import ListedCluster, list_clusters
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.text import plural

if TYPE_CHECKING:
    from valkey_bootstrap.operations.lookup.find import Selection

_MIN_ID_PREFIX = 6
"""A shorter name may be the beginning of a node's id by chance."""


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

    Deleting a cluster that does not exist is not an error. But nothing is deleted if a name looks like a typo, or if
    one of several is a node.
    """
    ctx = CliContext(flags)
    if sum((bool(flags["words"] or is_from_command_line("cluster") or flags["config"]), all_, orphans)) > 1:
        raise UsageError("a cluster name, --all and --orphans cannot be combined", hint="pass only one of them")
    deleter = _ClusterDeleter(ctx.progress, dry_run=dry_run)
    if all_ or orphans:
        ctx.run(lambda: deleter.delete_all(Location(flags["runtime"], flags["state_root"]), only_orphans=orphans))
    else:
        query = pop_query(flags, "delete", node_command="remove-node")
        ctx.run(lambda: deleter.delete_matching(query))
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

    def __init__(self, observer: Observer, *, dry_run: bool) -> None:
        self._observer = observer
        self._dry_run = dry_run
        self.deleted: list[_Deleted] = []
        self.would_delete: list[Record] = []
        self.notes: list[str] = []
        self.errors: list[BootstrapError] = []

    async def delete_all(self, location: Location, *, only_orphans: bool) -> None:
        from valkey_bootstrap.operations.lifecycle.delete import delete as delete_cluster
        from valkey_bootstrap.operations.lifecycle.delete import delete_orphan
        from valkey_bootstrap.operations.lookup.find import raise_engine_error

        inventory = await list_clusters(location.runtime, state_root=location.state_root)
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

    async def delete_matching(self, query: ClusterQuery) -> None:
        queries = [replace(query, clusters=(ref,)) for ref in query.clusters] or [query]
        # All names are checked before the first cluster is deleted.
        selections: dict[str, Selection] = {}
        for single in queries:
            try:
                selection = await _select(single)
            except Conflict as error:
                self.errors.append(error)
            else:
                selections[selection.choice.name] = selection
        if typos := await self._check_names(query, selections):
            self.errors += typos
            return
        for selection in selections.values():
            try:
                await self._delete(selection)
            except BootstrapError as error:
                self.errors.append(error)

    async def _delete(self, selection: Selection) -> None:
        from valkey_bootstrap.operations.lifecycle.delete import delete_by_name
        from valkey_bootstrap.operations.lookup.find import raise_engine_error, require_single_cluster

        name = selection.choice.name
        found = selection.inventory.clusters
        if self._dry_run:
            if found:
                self.would_delete.append(require_single_cluster(found, name).record)
            else:
                raise_engine_error(selection.inventory.errors)
        elif await delete_by_name(name, selection.inventory, self._observer):
            self.deleted.append(_Deleted(name, found[0].record.discovery.noun if found else "cluster"))

    async def _check_names(self, query: ClusterQuery, selections: Mapping[str, Selection]) -> Sequence[UsageError]:
        """Return an error for each name that looks like a typo or is a node. Add a note for other unknown names."""
        from valkey_bootstrap.operations.lookup.find import known_cluster

        existing = [listed for selection in selections.values() for listed in selection.inventory.clusters]
        missing = {
            name: choice.search.location
            for name, (choice, found) in selections.items()
            if not (found.clusters or found.errors)
        }
        inventories = {
            location: await list_clusters(location.runtime, state_root=location.state_root)
            for location in set(missing.values())
        }
        errors = []
        for name, location in missing.items():
            inventory = inventories[location]
            remaining = [listed for listed in inventory.clusters if listed.record.name not in selections]
            existing += remaining
            others = [known_cluster(listed.record) for listed in remaining]
            error = unknown_name_error(query, name, others)
            if find_similar_name(name, others):
                errors.append(error)
                continue
            note = f'There is no cluster "{name}": nothing to delete'
            if others:
                note += f" ({error.cli_hint})"
            if inventory.skipped_engine:
                note += f"; if it is in containers, first {inventory.skipped_engine.remedy}"
            self.notes.append(note)
        if len(query.clusters) > 1:
            await _refuse_nodes(query.clusters, existing)
        return errors


async def _refuse_nodes(refs: Sequence[str], clusters: Sequence[ListedCluster]) -> None:
    """Raise `UsageError` for ``delete shop shop1``, which is meant for one node and would delete the whole cluster."""
    names = {listed.record.name for listed in clusters}
    for listed, ref in product(clusters, [ref for ref in refs if ref not in names]):
        record = listed.record
        if any(ref == node.name for node in record.nodes) or (record.name in refs and await _may_be_node(ref, listed)):
            hint = f"to remove only that node: `valkey-bootstrap remove-node {ref} -c {record.name}`"
            if not record.discovery.cluster_mode:
                hint = f"remove-node needs cluster mode; to stop it: `valkey-bootstrap stop {record.name} --node {ref}`"
            message = f'{ref} names a node of "{record.name}", not a cluster: nothing was deleted'
            raise UsageError(message, code="no-such-cluster", hint=hint)


async def _may_be_node(ref: str, listed: ListedCluster) -> bool:
    """Return whether an argument is an index, an address or an id prefix of a node, or a name with any index."""
    from valkey_bootstrap.operations.lookup.find import known_cluster

    record = listed.record
    if known_cluster(record).has_node(ref) or any(ref == str(node.index) for node in record.nodes):
        return True
    if len(ref) < _MIN_ID_PREFIX:
        return False
    nodes_conf = await listed.runtime.read(record.name, record.nodes[0].name, NODES_FILE)
    return f"\n{ref}".encode() in b"\n" + nodes_conf


async def _select(query: ClusterQuery) -> Selection:
    from valkey_bootstrap.operations.lookup.find import find_cluster_or_seeds, select_cluster

    selection = await select_cluster(query, is_outside_project)
    addresses = selection.choice.addresses
    if addresses and isinstance(await find_cluster_or_seeds(selection, stopped=False), tuple):
        raise UsageError(
            f"no cluster that this tool created is running at {addresses[0]}",
            code="not-ours",
            hint="only clusters that this tool created can be deleted: see `valkey-bootstrap list`",
        )
    return selection
