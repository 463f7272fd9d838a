"""The commands that break a cluster on purpose, and the one that heals it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from valkey_bootstrap.cli import options
from valkey_bootstrap.cli.verb import ClusterFrame

if TYPE_CHECKING:
    from valkey_bootstrap.api import Cluster
    from valkey_bootstrap.operations.maintain.faults import Fault

_WAITS = """It returns when a replica has taken over from each primary among them, and all other nodes serve clients.
    Where no replica can take over, it is refused, unless you add --no-wait."""


def _command(name: str, summary: str, details: str = _WAITS) -> click.Command:
    @click.command(name, short_help=summary, help=f"{summary}\n\n{details} `valkey-bootstrap heal` undoes it.")
    @click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=options.complete_nodes)
    @options.cluster_option
    @click.option("--key", metavar="KEY", help="Take the primary that has this key, instead of a NODE.")
    @click.option("--no-wait", is_flag=True, help="Do not wait for a takeover, and go on if no replica can take over.")
    @options.timeout_option()
    @options.where_options
    @options.output_options("text", "json", quiet="Print only warnings and errors.")
    def command(nodes: tuple[str, ...], key: str | None, no_wait: bool, timeout: float, **flags: Any) -> None:
        frame = ClusterFrame(flags, *nodes)

        async def work(cluster: Cluster) -> tuple[str, Fault]:
            cause = getattr(cluster, name.replace("-", "_"))
            return cluster.name, await cause(
                *nodes, key=key, wait=not no_wait, timeout=timeout, observer=frame.progress
            )

        cluster, fault = frame.on_cluster(work)
        told = [f"{new} took over from {old}" for old, new in fault.successors.items()]
        frame.show(fault.as_dict(), told=[*told, f"Undo it: `valkey-bootstrap heal {cluster}`"])

    return command


kill = _command("kill", "Kill nodes, as a crash would.")
freeze = _command("freeze", "Freeze nodes: they accept connections, and answer nothing.")
cut = _command("cut", "Take the containers of nodes off their network.")
partition = _command(
    "partition",
    "Keep a group of nodes from the others. Clients reach both.",
    f"This needs containers, and root on their machine. {_WAITS}",
)
fill_memory = _command("fill-memory", "Let nodes refuse writes for lack of memory.", "No key is evicted.")
hold_slot = _command(
    "hold-slot",
    "Leave the slot of a key in the middle of a move.",
    "Clients get ASK for keys that its primary does not have, and TRYAGAIN for several keys of which it has some.",
)


@click.command(short_help="Undo all faults, and wait until the cluster is as before.")
@options.cluster_argument()
@options.timeout_option()
@options.where_options
@options.output_options("text", "json")
def heal(timeout: float, **flags: Any) -> None:
    """Undo `kill` and all other faults. Return when the cluster is healthy, and its old primaries lead again."""
    frame = ClusterFrame(flags)
    frame.show_status(frame.on_cluster(lambda cluster: cluster.heal(timeout=timeout, observer=frame.progress)))
