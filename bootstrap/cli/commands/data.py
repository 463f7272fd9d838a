"""The commands that export and import a cluster's data: save and load."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from valkey_bootstrap.cli import options
from valkey_bootstrap.cli.context import ClusterCliContext, typed
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.cluster_query import is_address, quoted
from valkey_bootstrap.operations.lookup.run_cluster import run_cluster
from valkey_bootstrap.planning.text import plural


@click.command(short_help="Save the data of a cluster in a folder.")
@click.argument("words", nargs=-1, type=click.Path(readable=False), metavar="[CLUSTER] FOLDER")
@options.cluster_option
@click.option("--same-moment", is_flag=True, help="Pause writes on all primaries until every snapshot has begun.")
@options.login_options
@options.timeout_option("Give up if a server sends nothing for this many seconds.")
@options.where_options
@options.output_options("text", "json", quiet="Print only warnings and errors.")
def save(same_moment: bool, timeout: float, **flags: Any) -> None:
    """Save a snapshot of each primary in a new or empty folder, while clients keep working.

    `create --from FOLDER` and `load FOLDER` bring the data into a cluster with any number of nodes.
    """
    folder = _take_folder(flags)
    if "://" in folder:
        hint = "name a folder; to save the servers at that address, add -c HOST:PORT"
        raise UsageError(f"`{folder}` is a URL, and no folder", code="bad-folder", hint=hint)
    frame = ClusterCliContext(flags)
    saved = frame.on_cluster(
        lambda cluster: cluster.save(folder, same_moment=same_moment, timeout=timeout, observer=frame.progress)
    )
    megabytes = sum(saved.files.values()) / 1e6
    line = f'Saved {plural(saved.keys, "key")} of "{saved.name}" in {folder}: {megabytes:.1f} MB'
    if saved.paused is not None:
        line += f"; writes were paused for {saved.paused * 1000:.0f} ms"
    frame.show(saved.as_dict(), told=[line])


def _take_folder(flags: dict[str, Any]) -> str:
    """Pop and return the last positional argument of `save`. An argument before it names the cluster."""
    if not flags["words"]:
        raise UsageError("the folder is missing", hint=f"name a new or empty one: {quoted(*typed(), 'FOLDER')}")
    *flags["words"], folder = flags["words"]
    if Path(folder).is_file():
        raise UsageError(f"`{folder}` is a file, and no folder", hint="name a new or empty folder")
    return str(folder)


@click.command(short_help="Load data into a running cluster.")
@click.argument("sources", nargs=-1, required=True, type=click.Path(readable=False), metavar="[CLUSTER] SOURCE...")
@options.cluster_option
@click.option("--replace", is_flag=True, help="Overwrite keys and function libraries that exist.")
@click.option("--keep-going", is_flag=True, help="Run all commands, name those that failed, and then exit with 5.")
@options.eviction_option()
@click.option("--dry-run", is_flag=True, help="Only check the sources, and print what would be loaded.")
@options.source_login_options
@options.login_options
@options.timeout_option("Give up if a server does not answer for this many seconds.")
@options.where_options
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
    login = options.take_source_login(flags)
    allow_eviction = bool(flags.pop("allow_eviction"))
    if len(sources) > 1 and _is_cluster(sources[0], flags):
        flags["words"], sources = sources[:1], sources[1:]
    frame = ClusterCliContext(flags)
    if dry_run:
        from valkey_bootstrap.api import access_with
        from valkey_bootstrap.operations.transfer import load as operation
        from valkey_bootstrap.operations.transfer.sources import Sources

        data = Sources(sources, access_with(login))
        how = operation.LoadOptions(timeout, replace=replace, keep_going=keep_going)
        frame.dry_run(
            "Loading into",
            lambda found, preview: operation.load(found, data, frame.reporter(found), how, preview=preview),
        )
        return
    done = frame.on_cluster(
        lambda cluster: cluster.load(
            *sources,
            replace=replace,
            keep_going=keep_going,
            allow_eviction=allow_eviction,
            login=login,
            timeout=timeout,
            observer=frame.progress,
        )
    )
    told = []
    if done.existing:
        told.append(f"Kept {plural(done.existing, 'key')} that the cluster had; --replace overwrites them")
    frame.show(done.as_dict(), told=told)


def _is_cluster(word: str, flags: Mapping[str, Any]) -> bool:
    """Return whether an argument of `load` is a cluster name. A file of the same name takes precedence."""
    from valkey_bootstrap import blocking

    if os.path.lexists(word) or is_address(word) or word == "-":
        return False
    of_run = run_cluster()
    if of_run is not None and of_run.name == word:
        return True
    records = blocking.clusters(runtime=flags["runtime"], state_root=flags["state_root"])
    return any(record.name == word for record in records)
