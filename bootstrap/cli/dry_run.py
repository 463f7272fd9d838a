"""Prints the plan of a dry run, and with ``-v`` every command that would create the cluster."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from valkey_bootstrap.cli import render, style
from valkey_bootstrap.cli.environment import environment, environment_text, hosts_line
from valkey_bootstrap.cli.output import OutputOptions
from valkey_bootstrap.cli.verb import print_json, print_lines
from valkey_bootstrap.planning.configuration import program_arguments
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.sentinel_file import primary_address
from valkey_bootstrap.planning.slots import SlotRange, covering_key
from valkey_bootstrap.reconcile.nodes import Credentials
from valkey_bootstrap.reconcile.rules.commands import Meet, Replicate, Step
from valkey_bootstrap.reconcile.rules.next_steps import Goal, next_steps, soon
from valkey_bootstrap.reconcile.rules.placeholder import PLACEHOLDER
from valkey_bootstrap.reconcile.rules.views import NodeView, Peer


class _NodeCommand(NamedTuple):
    node: str
    command: str


def show_plan(plan: Plan, output: OutputOptions) -> None:
    commands = []
    # If nothing is created, the cluster exists, unless it is formed of external servers.
    if output.verbose and (plan.creations or plan.runtime == "none"):
        commands = all_commands(plan) if plan.spec.discovery.has_slots else _replicated_commands(plan)
    if output.format == "json":
        document = plan.as_dict()
        if commands:
            document["commands"] = commands
        print_json(document)
    elif output.format == "env":
        # The files with password and certificates are created together with the cluster.
        login = Credentials(user=plan.spec.user, tls=plan.spec.tls)
        print_lines(environment_text(environment(plan.name, plan.nodes, login, plan.spec.discovery)))
    elif output.quiet:
        print_lines([hosts_line(plan.nodes)])
    else:
        lines = [f"{each['node']}: {each['command']}" for each in commands]
        stdout = style.stdout(output.color)
        text = render.plan_text(plan, stdout, lines)
        print_lines((style.in_this_program(line, output.state_root) for line in text), color=stdout.color)


def all_commands(plan: Plan) -> list[dict[str, str]]:
    """Return every command that would create the cluster, in order, each as ``{node, command}``.

    They start the servers, change settings so that the cluster forms faster, form it, prove that it works, and restore
    the settings.
    """
    from valkey_bootstrap.reconcile.tuning import own_window

    ours = bool(plan.creations)
    temporary = {key: value for key, value in own_window(plan).temporary.items() if plan.server.has(key)}
    steps = planned_steps(plan)
    commands: list[_NodeCommand] = []
    early = 0
    if ours:
        commands += [_start_command(plan, node) for node in plan.nodes]
        # Servers that this tool starts get epoch and slots as soon as they answer, before the settings are changed.
        early = next((index for index, step in enumerate(steps) if isinstance(step, Meet)), len(steps))
    commands += map(_step_command, steps[:early])
    for node in plan.nodes:
        commands += [_NodeCommand(node.name, f"CONFIG SET {key} {value}") for key, value in temporary.items()]
    commands += map(_step_command, steps[early:])
    commands += _proof_commands(plan)
    commands += _restore_commands(plan, list(temporary), ours=ours)
    return [command._asdict() for command in commands]


def _replicated_commands(plan: Plan) -> list[dict[str, str]]:
    """Do what `all_commands` does, without cluster mode. The primary is named in the files of the nodes."""
    from valkey_bootstrap.operations.drivers.replication.sentinels import EAGER, STEADY
    from valkey_bootstrap.reconcile.proof import proof_commands

    [primary] = plan.primaries
    address = primary_address(plan, primary.name)
    commands = [_start_command(plan, node) for node in plan.servers]
    commands += [_NodeCommand(node.name, f"REPLICAOF {address.host} {address.port}") for node in plan.replicas]
    commands += [_start_command(plan, node) for node in plan.sentinels]
    for periods in (EAGER, STEADY):
        commands += [_NodeCommand(node.name, " ".join(periods)) for node in plan.sentinels]
    commands += [_NodeCommand(primary.name, " ".join(words)) for words in proof_commands(primary.served_slots)]
    return [command._asdict() for command in commands]


def _start_command(plan: Plan, node: PlannedNode) -> _NodeCommand:
    program = node.container.program if node.container else plan.server.path
    return _NodeCommand(node.name, " ".join([program, *program_arguments(node, node.setting("dir"))]))


def _step_command(step: Step) -> _NodeCommand:
    if isinstance(step, Replicate):
        # Servers choose their node ids when they start, so a plan can only name the primary.
        return _NodeCommand(step.node, f"CLUSTER REPLICATE <id of {step.primary}>")
    return _NodeCommand(step.node, " ".join(step.command))


def _proof_commands(plan: Plan) -> Iterator[_NodeCommand]:
    from valkey_bootstrap.reconcile.proof import PROOF_KEY, dial_commands, inside_dials, proof_commands

    for node in plan.primaries:
        for command in proof_commands(node.slots):
            yield _NodeCommand(node.name, " ".join(command))
    if plan.network is None:
        return
    slots = {node.name: node.slots for node in plan.primaries}
    for source, targets in inside_dials(plan, plan.layout).items():
        for _, address in targets:
            first, last = slots[source][0]
            for command in dial_commands(covering_key(first, last, PROOF_KEY), address):
                yield _NodeCommand(source, " ".join(command))


def _restore_commands(plan: Plan, keys: Sequence[str], *, ours: bool) -> Iterator[_NodeCommand]:
    from valkey_bootstrap.reconcile.tuning import DEFAULTS

    for node in plan.nodes:
        for key in keys:
            original = node.setting(key, DEFAULTS[key]) if ours else "<its value before>"
            yield _NodeCommand(node.name, f"CONFIG SET {key} {original}")


def planned_steps(plan: Plan) -> tuple[Step, ...]:
    """Return the commands that form the cluster on servers that have just started, in order.

    `next_steps` decides them, as in a real run, from the views that these servers would report.
    """
    goal = Goal(plan.nodes)
    ours = bool(plan.creations)
    started = {node.name: _first_view(node, ours=ours) for node in plan.nodes}
    alone = {node.name: _lone_view(node, "master", epoch=node.epoch, slots=node.slots) for node in plan.nodes}
    return (*next_steps(goal, started).steps, *next_steps(goal, alone).steps, *soon(goal, alone))


def _first_view(node: PlannedNode, *, ours: bool) -> NodeView:
    """Return the view that a server reports after its start. Primaries that this tool starts follow the placeholder."""
    if not ours or node.primary is not None:
        return _lone_view(node, "master")
    view = _lone_view(node, "slave", primary=PLACEHOLDER)
    placeholder = replace(view.myself, id=PLACEHOLDER, flags=frozenset({"master"}), primary=None)
    return replace(view, peers={**view.peers, PLACEHOLDER: placeholder})


def _lone_view(
    node: PlannedNode, role: str, *, primary: str | None = None, epoch: int = 0, slots: tuple[SlotRange, ...] = ()
) -> NodeView:
    """Return the view that a server reports when it knows no other node. Its name stands for its node id."""
    where = node.addresses
    flags = frozenset({"myself", role})
    line = Peer(node.name, where.meet, where.bus_port, flags, primary, connected=True, epoch=epoch, slots=slots)
    return NodeView(node.name, "valkey", (0, 0, 0), state="ok", epoch=epoch, peers={node.name: line})
