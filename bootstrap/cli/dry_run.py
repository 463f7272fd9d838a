"""Prints the plan of a dry run, and with ``-v`` every command that would create the cluster."""

from __future__ import annotations

from dataclasses import replace

from valkey_bootstrap.cli import render, style
from valkey_bootstrap.cli.output import OutputOptions
from valkey_bootstrap.cli.verb import print_lines
from valkey_bootstrap.planning.configuration import CONFIG_FILE
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.slots import SlotRange, covering_key
from valkey_bootstrap.reconcile.nodes import Credentials
from valkey_bootstrap.reconcile.rules.commands import Meet, Replicate, Step
from valkey_bootstrap.reconcile.rules.next_steps import Goal, next_steps, soon
from valkey_bootstrap.reconcile.rules.placeholder import PLACEHOLDER
from valkey_bootstrap.reconcile.rules.views import NodeView, Peer


def show_plan(plan: Plan, output: OutputOptions) -> None:
    commands = []
    # If nothing is created, the cluster exists, unless it is formed of external servers.
    if output.verbose and (plan.creations or plan.runtime == "none"):
        commands = all_commands(plan)
    if output.format == "json":
        print_lines([render.as_json(plan.as_dict() | ({"commands": commands} if commands else {}))])
    elif output.format == "env":
        # The files with password and certificates are created together with the cluster.
        login = Credentials(user=plan.spec.user, tls=plan.spec.tls)
        print_lines(render.environment_text(render.environment(plan.name, plan.nodes, login)))
    elif output.quiet:
        print_lines([render.hosts_line(plan.nodes)])
    else:
        lines = [f"{each['node']}: {each['command']}" for each in commands]
        text = render.plan_text(plan, style.stdout(output.color), lines)
        print_lines(style.in_this_program(line, output.state_root) for line in text)


def all_commands(plan: Plan) -> list[dict[str, str]]:
    """Return every command that would create the cluster, in order, each as ``{node, command}``.

    They start the servers, change settings so that the cluster forms faster, form it, prove that it works, and restore
    the settings.
    """
    from valkey_bootstrap.reconcile.proof import PROOF_KEY, dial_commands, inside_dials, proof_commands
    from valkey_bootstrap.reconcile.tuning import DEFAULTS, own_window

    ours = bool(plan.creations)
    found: list[tuple[str, str]] = []
    if ours:
        found += [
            (n.name, f"{n.container.program if n.container else plan.server.path} {n.setting('dir')}/{CONFIG_FILE}")
            for n in plan.nodes
        ]
    window = own_window(plan).temporary
    keys = [key for key in window if plan.server.has(key)]
    steps = planned_steps(plan)
    # Servers that this tool starts get epoch and slots as soon as they answer, before the settings are changed.
    first = next((at for at, step in enumerate(steps) if isinstance(step, Meet)), len(steps)) if ours else 0
    found += [(step.node, _text(step)) for step in steps[:first]]
    found += [(n.name, f"CONFIG SET {key} {window[key]}") for n in plan.nodes for key in keys]
    found += [(step.node, _text(step)) for step in steps[first:]]
    found += [(n.name, " ".join(command)) for n in plan.primaries for command in proof_commands(n.slots)]
    if plan.network is not None:
        slots = {n.name: n.slots for n in plan.primaries}
        found += [
            (source, " ".join(command))
            for source, targets in inside_dials(plan, plan.layout).items()
            for _, address in targets
            for command in dial_commands(covering_key(*slots[source][0], PROOF_KEY), address)
        ]
    for node in plan.nodes:
        originals = {key: node.setting(key, DEFAULTS[key]) if ours else "<its value before>" for key in keys}
        found += [(node.name, f"CONFIG SET {key} {value}") for key, value in originals.items()]
    return [{"node": node, "command": command} for node, command in found]


def planned_steps(plan: Plan) -> tuple[Step, ...]:
    """Return the commands that form the cluster on servers that have just started, in order.

    `next_steps` decides them, as in a real run, from the views that these servers would report.
    """
    goal, ours = Goal(plan.nodes), bool(plan.creations)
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
    where, flags = node.addresses, frozenset({"myself", role})
    line = Peer(node.name, where.meet, where.bus_port, flags, primary, connected=True, epoch=epoch, slots=slots)
    return NodeView(node.name, "valkey", (0, 0, 0), state="ok", epoch=epoch, peers={node.name: line})


def _text(step: Step) -> str:
    # Servers choose their node ids when they start, so a plan can only name the primary.
    return f"CLUSTER REPLICATE <id of {step.primary}>" if isinstance(step, Replicate) else " ".join(step.command)
