"""The commands that inject faults into a cluster, and `heal`, which undoes them."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from valkey_bootstrap.cli import options
from valkey_bootstrap.cli.context import ClusterCliContext, pop_optional_nodes

if TYPE_CHECKING:
    from valkey_bootstrap.api import Cluster
    from valkey_bootstrap.operations.maintain.faults import Fault

_FAILOVER_HELP = (
    "It returns when a replica has taken over from each primary among them, and all other nodes serve clients. Where no"
    " replica can take over, it is refused, unless you add --no-wait or there is only one standalone server."
)

_KEY_OR_NODES = options.combine(
    options.node_arguments("[CLUSTER] [NODE]..."),
    click.option("--key", metavar="KEY", help="Take the primary that has this key, instead of a NODE."),
)
_WITH_PROMOTE = options.combine(
    _KEY_OR_NODES,
    click.option(
        "--promote", is_flag=True, help="Promote the most current replica at once, without failure detection or votes."
    ),
)
_ONLY_KEY = options.combine(
    # Nodes are parsed but not documented, so that the operation can explain why it rejects them.
    click.argument("node_words", nargs=-1, metavar="--key KEY"),
    click.option("--node", "nodes", multiple=True, hidden=True),
    click.option("--key", metavar="KEY", help="A key of the slot.  [required]"),
)


def _make_fault_command(
    name: str, summary: str, details: str = "", *, target: Callable[[Any], Any] = _KEY_OR_NODES, waits: bool = True
) -> click.Command:
    """Build a fault command. `target` adds the flags that select nodes; `waits` is whether a failover may follow."""
    default = "" if target is _ONLY_KEY else "With one primary, that is the default NODE."
    paragraphs = (summary, details, default, _FAILOVER_HELP if waits else "", "`valkey-bootstrap heal` undoes it.")
    no_wait_help = "Do not wait for a takeover, and go on if no replica can take over."

    @click.command(name, short_help=summary, help="\n\n".join(filter(None, paragraphs)))
    @target
    @click.option("--no-wait", is_flag=True, hidden=not waits, help=no_wait_help)
    @options.cluster_option
    @options.timeout_option()
    @options.location_options
    @options.output_options("text", "json", quiet="Print only warnings and errors.")
    def command(key: str | None, no_wait: bool, timeout: float, promote: bool = False, **flags: Any) -> None:
        nodes = pop_optional_nodes(flags)
        ctx = ClusterCliContext(flags, *nodes)

        async def work(cluster: Cluster) -> tuple[str, Fault]:
            inject = getattr(cluster, name.replace("-", "_"))
            return cluster.name, await inject(
                *nodes, key=key, wait=not no_wait, promote=promote, timeout=timeout, observer=ctx.progress
            )

        cluster, fault = ctx.run_disruptive(work)
        messages = [f"{new} took over from {old}" for old, new in fault.successors.items()]
        ctx.show(fault.as_dict(), messages=[*messages, f"Undo it: `valkey-bootstrap heal {cluster}`"])

    return command


kill = _make_fault_command("kill", "Kill nodes, as a crash would.", target=_WITH_PROMOTE)
freeze = _make_fault_command(
    "freeze", "Freeze nodes: they accept connections, and answer nothing.", target=_WITH_PROMOTE
)
cut = _make_fault_command("cut", "Take the containers of nodes off their network.")
partition = _make_fault_command(
    "partition",
    "Keep a group of nodes from the others. Clients reach both.",
    "This needs containers, and root on their machine.",
)
fill_memory = _make_fault_command(
    "fill-memory", "Let nodes refuse writes for lack of memory.", "No key is evicted.", waits=False
)
hold_slot = _make_fault_command(
    "hold-slot",
    "Leave the slot of a key in the middle of a move.",
    "Clients get ASK for keys that its primary does not have, and TRYAGAIN for several keys of which it has some.",
    target=_ONLY_KEY,
    waits=False,
)


@click.command(short_help="Undo all faults, and wait until the cluster is as before.")
@options.cluster_argument()
@options.timeout_option()
@options.location_options
@options.output_options("text", "json")
def heal(timeout: float, **flags: Any) -> None:
    """Undo `kill` and all other faults. Return when the cluster is healthy, and its old primaries lead again."""
    ctx = ClusterCliContext(flags)
    ctx.show_status(ctx.run_on_cluster(lambda cluster: cluster.heal(timeout=timeout, observer=ctx.progress)))
