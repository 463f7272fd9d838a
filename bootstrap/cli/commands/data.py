"""The commands that export and import a cluster's data: save and load."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from valkey_bootstrap.cli import options
from valkey_bootstrap.cli.context import ClusterCliContext, is_existing_cluster, raw_args
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.cluster_query import format_command_hint
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.urls import refuse_database


@click.command(short_help="Save the data of a cluster in a folder.")
@click.argument("words", nargs=-1, type=click.Path(readable=False), metavar="[CLUSTER] FOLDER")
@options.cluster_option
@click.option("--same-moment", is_flag=True, help="Pause writes on all primaries until every snapshot has begun.")
@options.auth_options
@options.timeout_option("Give up if a server sends nothing for this many seconds.")
@options.location_options
@options.output_options("text", "json", quiet="Print only warnings and errors.")
def save(same_moment: bool, timeout: float, **flags: Any) -> None:
    """Save a snapshot of each primary in a new or empty folder, while clients keep working.

    `create --from FOLDER` and `load FOLDER` bring the data into a cluster with any number of nodes.
    """
    directory = _pop_directory(flags)
    if "://" in directory:
        hint = "name a folder; to save the servers at that address, add -c HOST:PORT"
        raise UsageError(f"`{directory}` is a URL, and no folder", code="bad-folder", hint=hint)
    ctx = ClusterCliContext(flags)
    saved = ctx.run_on_cluster(
        lambda cluster: cluster.save(directory, same_moment=same_moment, timeout=timeout, observer=ctx.progress)
    )
    megabytes = sum(saved.files.values()) / 1e6
    message = f'Saved {plural(saved.keys, "key")} of "{saved.name}" in {directory}: {megabytes:.1f} MB'
    if saved.paused is not None:
        message += f"; writes were paused for {saved.paused * 1000:.0f} ms"
    ctx.show(saved.as_dict(), messages=[message])


def _pop_directory(flags: dict[str, Any]) -> str:
    """Pop and return the last positional argument of `save`. An argument before it names the cluster."""
    if not flags["words"]:
        raise UsageError(
            "the folder is missing", hint=f"name a new or empty one: {format_command_hint(*raw_args(), 'FOLDER')}"
        )
    *flags["words"], directory = flags["words"]
    if Path(directory).is_file():
        raise UsageError(f"`{directory}` is a file, and no folder", hint="name a new or empty folder")
    return str(directory)


@click.command(short_help="Load data into a running cluster.")
@click.argument("sources", nargs=-1, required=True, type=click.Path(readable=False), metavar="[CLUSTER] SOURCE...")
@options.cluster_option
@click.option("--replace", is_flag=True, help="Overwrite keys and function libraries that exist.")
@click.option("--keep-going", is_flag=True, help="Run all commands, name those that failed, and then exit with 5.")
@options.eviction_option()
@click.option("--dry-run", is_flag=True, help="Only check the sources, and print what would be loaded.")
@options.source_auth_options
@options.auth_options
@options.timeout_option("Give up if a server does not answer for this many seconds.")
@options.location_options
@options.output_options("text", "json", quiet="Print only warnings and errors.")
def load(sources: Sequence[str], replace: bool, keep_going: bool, dry_run: bool, timeout: float, **flags: Any) -> None:
    """Load data into a running cluster.

    Keys that exist stay, so a snapshot can be loaded again after an interruption. Commands would run a second time: a
    message says which lines are left.

    SOURCE is a folder of `save`, a snapshot such as dump.rdb, HOST:PORT or the URL of a running server or cluster, a
    file of commands, or `-` for standard input. Files may be packed with gzip. Sources are loaded in this order and are
    not changed. All are checked before anything is loaded.

    The first word counts as CLUSTER only if it is the name of one, and of no file. Otherwise use -c.
    """
    credentials = options.pop_source_credentials(flags)
    allow_eviction = bool(flags.pop("allow_eviction"))
    if len(sources) > 1 and _is_cluster_name(sources[0], flags):
        flags["words"], sources = sources[:1], sources[1:]
    ctx = ClusterCliContext(flags)
    refuse_database(ctx.urls, "load")
    if dry_run:
        from valkey_bootstrap.api import make_access
        from valkey_bootstrap.operations.transfer import load as operation
        from valkey_bootstrap.operations.transfer.sources import Sources

        data = Sources(sources, make_access(credentials))
        load_options = operation.LoadOptions(timeout, replace=replace, keep_going=keep_going)
        ctx.dry_run(
            "Loading into",
            lambda deployment, preview: operation.load(
                deployment, data, ctx.reporter(deployment), load_options, preview=preview
            ),
        )
        return
    result = ctx.run_on_cluster(
        lambda cluster: cluster.load(
            *sources,
            replace=replace,
            keep_going=keep_going,
            allow_eviction=allow_eviction,
            login=credentials,
            timeout=timeout,
            observer=ctx.progress,
        )
    )
    messages = []
    if result.existing:
        messages.append(f"Kept {plural(result.existing, 'key')} that the cluster had; --replace overwrites them")
    ctx.show(result.as_dict(), messages=messages)


def _is_cluster_name(arg: str, flags: Mapping[str, Any]) -> bool:
    """Return whether an argument of `load` is a cluster name. A file of the same name takes precedence."""
    return not os.path.lexists(arg) and is_existing_cluster(arg, flags)
