"""The commands that change what the servers of a cluster are: set and upgrade."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

import click

from valkey_bootstrap.cli import options, style
from valkey_bootstrap.cli.given_files import read_first_line
from valkey_bootstrap.cli.verb import ClusterFrame
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.spec import Pull
from valkey_bootstrap.planning.text import harmless, listing, plural

if TYPE_CHECKING:
    from valkey_bootstrap.api import Cluster
    from valkey_bootstrap.operations.maintain.configure import Settings
    from valkey_bootstrap.operations.observe.status import Status

_TIMEOUT = options.timeout_option("Give up if a server has not joined again after this many seconds.")


@click.command("set", short_help="Change server settings or the password, for good.")
@options.cluster_argument("[CLUSTER] [KEY=VALUE]...")
@click.option("--unset", multiple=True, metavar="KEY", help="Give this setting its default again. Repeatable.")
@click.option(
    "--password-file", "new_password", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE",
    help="File with a new password on its first line. Nodes accept it beside the old one.",
)  # fmt: skip
@click.option("--generate-password", "generate", is_flag=True, help="Generate a new password.")
@click.option("--retire-old", is_flag=True, help="Refuse the old password from now on.")
@_TIMEOUT
@options.where_options
@options.output_options("text", "json", quiet="Print only the result.")
def set_values(
    unset: tuple[str, ...], new_password: Path | None, generate: bool, retire_old: bool, timeout: float, **flags: Any
) -> None:
    """Change settings or the password on all nodes, and keep them at restarts. Without any, list the settings.

    One node tries first. If it refuses, nothing is changed. Settings that servers only take when they start are made
    by restarting one after the other, as `restart` does.

    A new password takes two steps: give it with --password-file, and run --retire-old when all clients use it.
    """
    pairs = [word.partition("=") for word in flags["words"] if "=" in word]
    settings = {key.strip().lower(): value for key, _, value in pairs}
    flags["words"] = tuple(word for word in flags["words"] if "=" not in word)
    if len(flags["words"]) > 1:
        raise UsageError("a setting and its value are one word", hint="use KEY=VALUE, such as maxmemory=100mb")
    if sum(map(bool, (settings or unset, new_password, generate, retire_old))) > 1:
        raise UsageError("settings, a new password and --retire-old each need a command of their own")
    frame = ClusterFrame(flags)
    if new_password or generate or retire_old:
        password = read_first_line(new_password) if new_password else None
        _set_password(frame, password, retire=retire_old)
        return

    async def work(cluster: Cluster) -> Settings:
        if not settings and not unset:
            return await cluster.settings()
        keys = [key.lower() for key in unset]
        return await cluster.configure(settings, unset=keys, timeout=timeout, observer=frame.progress)

    found = frame.on_cluster(work)
    frame.show(found.as_dict(), style.columns([("SETTING", "VALUE", "NOTE"), *_setting_rows(found)]))


def _set_password(frame: ClusterFrame, password: str | None, *, retire: bool) -> None:
    async def work(cluster: Cluster) -> tuple[Status, bool]:
        protected = "password" in cluster.connection_kwargs()
        if retire:
            await cluster.retire_old_password(observer=frame.progress)
        else:
            await cluster.change_password(password, observer=frame.progress)
        return await cluster.status(), protected and not retire

    status, old_one_works = frame.on_cluster(work)
    told = []
    if status.credentials.password_file:
        told.append(f"The password is in {status.credentials.password_file}")
    if old_one_works:
        told.append(
            f"The old one works, too. When no client needs it: `valkey-bootstrap set {status.name} --retire-old`"
        )
    frame.show(status.as_dict(), told=told)


def _setting_rows(settings: Settings) -> Iterator[Sequence[str]]:
    yield from ((key, harmless(value) or '""', "") for key, value in settings.configured.items())
    nodes: dict[tuple[str, str], list[str]] = {}
    for name, values in settings.by_hand.items():
        for pair in values.items():
            nodes.setdefault(pair, []).append(name)
    for (key, value), names in nodes.items():
        yield key, harmless(value) or '""', f"set by hand on {listing(names, most=2)}; lost at a restart"


@click.command(short_help="Move a cluster to another server version.")
@options.cluster_argument()
@click.option("--image", "new_image", metavar="IMAGE", help="New image, for a cluster in containers.")
@click.option("--server", "new_server", metavar="PATH", help="New server binary, for local processes.")
@click.option(
    "--pull", type=click.Choice(get_args(Pull)), default="missing", envvar=options.environment("pull"),
    help="When to pull the image.  [default: missing]",
)  # fmt: skip
@click.option("--dry-run", is_flag=True, help="Only show in which order the nodes would restart.")
@_TIMEOUT
@options.where_options
@options.output_options("text", "json")
def upgrade(
    new_image: str | None, new_server: str | None, pull: Pull, dry_run: bool, timeout: float, **flags: Any
) -> None:
    """Move a cluster to another server version, one node after the other, while clients keep working.

    Replicas come first. Then each primary hands over to a replica, and follows. A version that cannot read the data is
    refused. If the first node does not come up, it is put back. After an interruption, run the same command again.
    """
    frame = ClusterFrame(flags)
    done = frame.on_cluster(
        lambda cluster: cluster.upgrade(
            image=new_image, server=new_server, pull=pull, dry_run=dry_run, timeout=timeout, observer=frame.progress
        )
    )
    if done.status is not None:
        frame.show_status(done.status, done.as_dict())
        frame.output.tell(f'All nodes of "{done.name}" run {done.server}')
        return
    steps = [f"  {at}. {node} {text}" for at, (node, text) in enumerate(done.steps, 1)]
    end = f"Plan: {plural(len(done.steps), 'node')} to restart. Nothing was changed."
    frame.show(done.as_dict(), [f'Upgrade of "{done.name}" to {done.server}', *steps, end])
