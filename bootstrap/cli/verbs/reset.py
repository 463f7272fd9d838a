"""`valkey-bootstrap reset`: gives a cluster the data that it was created from, for example between two tests."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from valkey_bootstrap.cli import options
from valkey_bootstrap.cli.config_file import ConfigFile
from valkey_bootstrap.cli.verb import ClusterFrame, typed
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.cluster_query import with_option
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.text import listing

if TYPE_CHECKING:
    from valkey_bootstrap.operations.state.preview import Preview
    from valkey_bootstrap.reconcile.deployment import Deployment
    from valkey_bootstrap.runtimes.base import Record


@click.command(short_help="Delete all keys, and load the cluster's first data again.")
@options.cluster_argument("CLUSTER", "Name of the cluster. It cannot be left out, unless you give --config.")
@click.option(
    "--from", "given", multiple=True, metavar="SOURCE",
    help="Load this data instead, this time. A SOURCE is the same as for `load`. Repeatable.",
)  # fmt: skip
@click.option("--empty", is_flag=True, help="Load no data.")
@click.option("--dry-run", is_flag=True, help="Only check the sources, and print what would be deleted and loaded.")
@options.source_login_options
@options.timeout_option()
@options.where_options
@options.output_options("text", "json", quiet="Print only warnings and errors.")
def reset(given: tuple[str, ...], empty: bool, dry_run: bool, timeout: float, **flags: Any) -> None:
    """Delete all keys, functions and scripts, and load the data that the cluster was created from.

    Faults end, stopped servers start, and nodes get their planned roles again. What `scale` and `set` changed stays.

    The sources are read and checked before a key is deleted. If the file of --config has `from`, that counts.
    """
    if given and empty:
        raise UsageError("--from and --empty cannot be combined", hint="give only one of them")
    config: ConfigFile | None = flags["config"]
    login = options.take_source_login(flags)
    frame = ClusterFrame(flags)
    _require_name(frame.query.clusters, frame.query.name)

    async def work(deployment: Deployment) -> Preview | Sequence[str]:
        from valkey_bootstrap import api
        from valkey_bootstrap.operations.lifecycle.reset import preview_reset
        from valkey_bootstrap.reconcile.deployment import managed

        places: Sequence[str] = given
        if not (given or empty):
            places = _usual_sources(managed(deployment).record, config)
        try:
            if dry_run:
                sources = api.sources_of(places, login)
                return await preview_reset(deployment, frame.reporter(deployment), timeout=timeout, sources=sources)
            cluster = api.Cluster(deployment)
            await cluster.reset(from_=places, from_login=login, timeout=timeout, observer=frame.progress)
        except UsageError as error:
            if error.code == "bad-source":
                error.message += "; no key was deleted"
                error.hint = error.hint if given else _ask_for_data()
            raise
        return places

    result = frame.on_deployment(work)
    if not isinstance(result, Sequence):
        frame.show_preview(result, f'Reset of "{result.name}"')
        return
    name = frame.query.name
    state = f"has the data of {listing(result)}" if result else "is empty"
    document = {"format_version": FORMAT_VERSION, "name": name, "sources": result}
    frame.show(document, told=[f'Cluster "{name}" is reset, and {state}'])


def _require_name(clusters: Sequence[str], name: str) -> None:
    """A variable, an address or the only cluster may lead to other keys than the user has in mind."""
    if not (clusters and name):
        raise UsageError(
            "`reset` deletes all keys, so it needs the name of the cluster",
            code="which-cluster",
            hint="give the name, which `valkey-bootstrap list` shows, or --config FILE",
        )


def _usual_sources(record: Record, config: ConfigFile | None) -> Sequence[str]:
    """Return the data that a reset loads if no flag says otherwise."""
    if config is not None and config.sources is not None:
        return config.sources
    if record.sources is None:
        message = f'an older version has stored "{record.name}", and has not noted which data it was created from'
        raise UsageError(message, code="unknown-sources", hint=_ask_for_data())
    if "-" in record.sources:
        message = f'"{record.name}" was created from standard input, which cannot be read again'
        raise UsageError(message, code="unknown-sources", hint=_ask_for_data())
    return record.sources


def _ask_for_data() -> str:
    return f"name the data: {with_option(typed(), '--from', 'SOURCE')}; or load none: {with_option(typed(), '--empty')}"
