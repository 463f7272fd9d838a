"""The commands that change the topology of a running cluster: scale, add-node, remove-node, rebalance and reshard."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar

import click

from valkey_bootstrap.cli import options, render, style
from valkey_bootstrap.cli.context import ClusterCliContext, no_node, refuse_count, typed
from valkey_bootstrap.cli.environment import hosts_line
from valkey_bootstrap.cli.signals import CARRY_ON, Interrupted
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.cluster_query import corrected, is_address, quoted, with_option
from valkey_bootstrap.planning.slots import SLOTS, SlotRange, expand, format_ranges
from valkey_bootstrap.planning.text import plural

if TYPE_CHECKING:
    from valkey_bootstrap.api import Changing, Cluster
    from valkey_bootstrap.operations.reshape.change import ShapeChange

F = TypeVar("F", bound=Callable[..., Any])


def _verb_options(cluster: Callable[[F], F]) -> Callable[[F], F]:
    """Add the flags shared by all commands in this module. `cluster` adds the parameters that select the cluster."""
    return options.apply(
        click.option("--dry-run", is_flag=True, help="Only print what would change."),
        cluster,
        options.login_options,
        options.timeout_option("Give up after this many seconds without progress."),
        click.option(
            "--slots-at-once",
            type=click.IntRange(1, SLOTS),
            metavar="N",
            help="Move at most this many slots of a primary at the same time.  [default: depends on the data]",
        ),
        click.option(
            "--allow-eviction", is_flag=True, help="Move slots even if their keys will not fit into the memory."
        ),
        options.where_options,
        options.output_options("text", "json"),
    )


@click.command("add-node", short_help="Add nodes to a cluster.")
@click.argument("new", nargs=-1, metavar="[HOST:PORT[@MACHINE[/ZONE]]]...")
@click.option("--node", "flagged", multiple=True, metavar="HOST:PORT", help="Name a server by this flag instead.")
@click.option("--count", type=click.IntRange(min=1), metavar="N", help="Number of servers to start.  [default: 1]")
@click.option("--primary", is_flag=True, help="Add primaries, and move slots to them.")
@click.option(
    "--replica-of",
    multiple=True,
    metavar="NODE",
    shell_complete=options.complete_nodes,
    help="Add replicas of this primary. Repeatable: the primaries get new replicas in turn.",
)
@_verb_options(options.cluster_option)
def add_node(new: tuple[str, ...], count: int | None, primary: bool, replica_of: tuple[str, ...], **flags: Any) -> None:
    """Start servers, and add them to a cluster.

    The new nodes become replicas of the primaries with the fewest replicas, unless you give --primary or --replica-of.

    For a cluster that this tool did not create, start the servers yourself, empty and in cluster mode, and give their
    HOST:PORT. The functions and users of the cluster are copied to them.
    """
    flagged = flags.pop("flagged")
    no_address = next((word for word in new if not is_address(word)), "")
    if no_address:
        hint = f"if you mean the cluster, use {corrected(typed(), no_address, '-c', no_address)}"
        raise UsageError(f"{no_address!r} is not HOST:PORT", code="bad-address", hint=hint)
    if len(new) == 2 and not (flags["cluster"] or flags["config"] or replica_of):
        # `valkey-cli --cluster add-node` takes the new node, followed by an existing one.
        member = new[1]
        right = quoted("add-node", "-c", member, *(word for word in typed()[1:] if word != member))
        raise UsageError("the cluster is not given", hint=f"if {member} belongs to it, use {right}")
    new = (*new, *flagged)
    if new and count is not None:
        raise UsageError("--count cannot be combined with HOST:PORT", hint="leave out --count")
    _change_shape(
        lambda cluster, how: cluster.add_node(*new, number=count or 1, primary=primary, replica_of=replica_of, **how),
        flags,
        *replica_of,
    )


@click.command("remove-node", short_help="Remove nodes from a cluster.")
@options.node_arguments("NODE...")
@click.option("--fewer-replicas", is_flag=True, help="Allow a primary to end up with fewer replicas than planned.")
@click.option("--lose-data", is_flag=True, help="Remove an unreachable node even if its keys are lost with it.")
@_verb_options(options.cluster_option)
def remove_node(fewer_replicas: bool, lose_data: bool, **flags: Any) -> None:
    """Remove nodes from a cluster.

    Primaries move their slots to the other primaries first. Their replicas become replicas of the primaries with the
    fewest replicas.

    Servers that this tool started are deleted. Other servers keep running, but are emptied and reset.
    """
    nodes = options.take_nodes(flags)

    async def remove(cluster: Cluster, how: Changing) -> ShapeChange:
        if not nodes:
            raise no_node(cluster.nodes)
        return await cluster.remove_node(*nodes, fewer_replicas=fewer_replicas, lose_data=lose_data, **how)

    _change_shape(remove, flags, *nodes)


@click.command(short_help="Spread the slots evenly over the primaries.")
@click.option(
    "--weight", "weights", multiple=True, metavar="NODE=N",
    help="Give this primary N times the slots of a normal one. 0 takes all its slots away. Repeatable.",
)  # fmt: skip
@click.option(
    "--threshold", type=click.FloatRange(0, 100), default=2.0, show_default=True, metavar="PERCENT",
    help="Do nothing if every primary is within this percentage of its share.",
)  # fmt: skip
@_verb_options(options.cluster_argument())
def rebalance(weights: tuple[str, ...], threshold: float, **flags: Any) -> None:
    """Spread the slots evenly over the primaries, and move as few slots as possible.

    Clients can read and write during the move.
    """
    found = dict(map(_parse_weight, weights))
    if len(found) < len(weights):
        raise UsageError("a weight is given twice", hint="give each node once")
    _change_shape(lambda cluster, how: cluster.rebalance(found, threshold=threshold, **how), flags, *found)


@click.command(short_help="Move slots to other primaries.")
@click.option(
    "--to",
    "targets",
    multiple=True,
    metavar="NODE",
    shell_complete=options.complete_nodes,
    help="Primary that receives the slots. Repeatable.",
)
@click.option(
    "--from",
    "sources",
    multiple=True,
    metavar="NODE",
    shell_complete=options.complete_nodes,
    help="Primary that gives up slots. Repeatable.  [default: all others]",
)
@click.option("--count", type=click.IntRange(1, SLOTS), metavar="N", help="Number of slots to move.")
@click.option("--slots", metavar="A-B,C", help="Slots to move, such as 0-99,500.")
@_verb_options(options.cluster_argument())
def reshard(
    targets: tuple[str, ...], sources: tuple[str, ...], count: int | None, slots: str | None, **flags: Any
) -> None:
    """Move slots to other primaries. Give either the number of slots (--count) or the slots (--slots).

    Clients can read and write during the move.
    """
    chosen = _parse_slots(slots) if slots is not None else frozenset[int]()

    async def move(cluster: Cluster, how: Changing) -> ShapeChange:
        if not targets:
            raise no_node(cluster.nodes, "--to")
        return await cluster.reshard(*targets, slots=chosen, count=count or 0, sources=sources, **how)

    again = CARRY_ON
    if count:
        again += "; if this tool did not start the servers, with the number of slots that are still missing"
    _change_shape(move, flags, *targets, *sources, again=again)


@click.command(short_help="Change the number of nodes of a cluster.")
@click.option(
    "--nodes",
    type=click.IntRange(min=1),
    metavar="N",
    help="New number of nodes, primaries and replicas together.  [required]",
)
@click.option(
    "--replicas", type=click.IntRange(min=0), metavar="R",
    help="New number of replicas of each primary.  [default: as now]",
)  # fmt: skip
@_verb_options(options.cluster_argument())
def scale(nodes: int | None, replicas: int | None, **flags: Any) -> None:
    """Change the number of nodes of a cluster.

    The command starts or deletes servers, and spreads the slots and the replicas again. The nodes with the highest
    numbers are deleted first. Clients can read and write meanwhile.

    If the command is interrupted, run it again to continue.
    """
    refuse_count(flags["words"], nodes)
    if nodes is None:
        raise UsageError(
            "--nodes is missing", hint=f"give the new number of nodes: {with_option(typed(), '--nodes', 'N')}"
        )
    _change_shape(lambda cluster, how: cluster.scale(nodes, replicas, **how), flags)


def _change_shape(
    change: Callable[[Cluster, Changing], Awaitable[ShapeChange]],
    flags: dict[str, Any],
    *nodes: str,
    again: str = CARRY_ON,
) -> None:
    """Apply a topology change and print the new status. A dry run prints what would change.

    Args:
        nodes: every NODE on the command line.
        resume_hint: how to continue after an interrupt.
    """
    dry_run = flags.pop("dry_run")
    how: Changing = {
        "dry_run": dry_run,
        "timeout": flags.pop("timeout"),
        "slots_at_once": flags.pop("slots_at_once"),
        "allow_eviction": flags.pop("allow_eviction"),
    }
    frame = ClusterCliContext(flags, *nodes)
    how["observer"] = frame.progress
    try:
        made = frame.on_cluster(lambda cluster: change(cluster, how), leave_hint=again)
    except Interrupted:
        frame.output.tell(f"Interrupted; {again}")
        raise
    if dry_run:
        frame.show(made.as_dict(), change_text(made, frame.stdout))
        return
    frame.output.tell(_ending(made))
    text = render.status_text(made.status, frame.stdout, frame.output.verbose) if made.status else ()
    frame.show(made.as_dict(), text, quiet=[hosts_line(made.deployment.nodes)])


def _ending(made: ShapeChange) -> str:
    what = "already has this shape: nothing was changed"
    if made.changed:
        what = f"has {_shape(made)}"
    return f'Cluster "{made.deployment.name}" {what} ({made.seconds:.1f}s)\n'


def _shape(made: ShapeChange) -> str:
    assert made.status is not None, "only a dry run has no status"
    primaries = sum(node.role == "primary" for node in made.status.nodes)
    nodes = len(made.status.nodes)
    return (
        f"{plural(nodes, 'node')}: {plural(primaries, 'primary', 'primaries')}, {plural(nodes - primaries, 'replica')}"
    )


def change_text(made: ShapeChange, stdout: style.Style) -> Iterator[str]:
    """Yield the human-readable plan of a topology change."""
    colors = {"+": "green", "~": "yellow", "-": "red"}
    if made.changes:
        rows = [(change.node, change.address, change.text) for change in made.changes]
        for change, line in zip(made.changes, style.columns(rows, headed=False), strict=True):
            yield f"  {stdout.paint(change.sign, fg=colors[change.sign])} {line}"
    if made.moves:
        yield ""
        yield "slots to move:"
        rows = [(f"{move.source} -> {move.target}", str(move.count), format_ranges(move.slots)) for move in made.moves]
        yield from (f"    {line}" for line in style.columns(rows, headed=False))
    if made.changes or made.moves:
        yield ""
    counts = {sign: sum(each.sign == sign for each in made.changes) for sign in colors}
    slots = sum(move.count for move in made.moves)
    yield (
        f"Plan: {counts['+']} to add, {counts['~']} to change, {counts['-']} to remove, "
        f"{plural(slots, 'slot')} to move. Nothing was changed."
    )


def _parse_weight(text: str) -> tuple[str, float]:
    from fractions import Fraction

    node, _, number = text.rpartition("=")
    try:
        weight = float(Fraction(number))
    except (ValueError, ZeroDivisionError, OverflowError):
        weight = None
    if not node or weight is None or weight < 0:
        raise UsageError(f"--weight {text!r} is not NODE=N", code="bad-weight", hint="such as valkey0=2")
    return node, weight


def _parse_slots(text: str) -> frozenset[int]:
    ranges = []
    for part in text.split(","):
        slot_range = _parse_range(part)
        if slot_range is None:
            raise UsageError(f"--slots {text!r}: {part!r} is no range", code="bad-slots", hint="such as 0-99,500")
        ranges.append(slot_range)
    return expand(ranges)


def _parse_range(text: str) -> SlotRange | None:
    """Parse ``FIRST-LAST`` or a single slot number. Return None if it is not a valid slot range."""
    start, _, end = text.partition("-")
    try:
        first = int(start)
        last = int(end or start)
    except ValueError:
        return None
    if not 0 <= first <= last < SLOTS:
        return None
    return first, last
