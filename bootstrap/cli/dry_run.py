"""Prints the plan of a dry run, and with ``-v`` the commands that would create the cluster."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from valkey_bootstrap.cli import render, style
from valkey_bootstrap.cli.context import print_json, print_lines
from valkey_bootstrap.cli.output import OutputOptions
from valkey_bootstrap.exports.environment import client_env_vars, format_env_vars, hosts_line
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.sentinel_file import primary_address
from valkey_bootstrap.planning.server_config import server_arguments
from valkey_bootstrap.planning.slots import covering_key
from valkey_bootstrap.reconcile.nodes import Credentials
from valkey_bootstrap.reconcile.rules.commands import Step


class _NodeCommand(NamedTuple):
    node: str
    command: str


def show_plan(plan: Plan, output: OutputOptions) -> None:
    commands = []
    # A plan that creates nothing means that the cluster exists, unless it is formed from external servers.
    if output.verbose and (plan.creations or plan.runtime == "none"):
        commands = cluster_commands(plan) if plan.spec.discovery.has_slots else _replication_commands(plan)
    if output.format == "json":
        document = plan.as_dict()
        if commands:
            document["commands"] = commands
        print_json(document)
    elif output.format == "env":
        # The password and certificate files do not exist until the cluster is created.
        credentials = Credentials(user=plan.spec.user, tls=plan.spec.tls)
        print_lines(format_env_vars(client_env_vars(plan.name, plan.nodes, credentials, plan.spec.discovery)))
    elif output.quiet:
        print_lines([hosts_line(plan.nodes)])
    else:
        lines = [f"{entry['node']}: {entry['command']}" for entry in commands]
        stdout = style.stdout(output.color)
        text = render.format_plan(plan, stdout, lines)
        print_lines(style.lay_out(text, stdout, output.state_root), color=stdout.color)


def cluster_commands(plan: Plan) -> list[dict[str, str]]:
    """Return the commands that would create the cluster, in order, each as ``{node, command}``.

    They start the servers, change settings so that the cluster forms faster, form it, restore the settings, and verify
    that it works.
    """
    from valkey_bootstrap.operations.drivers.cluster.bootstrap import (
        epoch_and_slot_commands,
        meet_commands,
        replicate_commands,
    )
    from valkey_bootstrap.reconcile.tuning import managed_override

    is_managed = bool(plan.creations)
    overrides = {key: value for key, value in managed_override(plan).temporary.items() if plan.server.has(key)}
    override_commands = [
        _NodeCommand(node.name, f"CONFIG SET {key} {value}") for node in plan.nodes for key, value in overrides.items()
    ]
    commands: list[_NodeCommand] = []
    if is_managed:
        commands += [_start_command(plan, node) for node in plan.nodes]
        # Managed servers get their epoch and slots as soon as they respond, before the settings are changed.
        primaries = [node.name for node in plan.primaries]
        commands += map(_step_command, epoch_and_slot_commands(plan.nodes, reset=primaries))
        commands += override_commands
    else:
        commands += override_commands
        commands += map(_step_command, epoch_and_slot_commands(plan.nodes))
    commands += map(_step_command, meet_commands(plan.nodes))
    node_ids = {node.name: f"<id of {node.name}>" for node in plan.primaries}
    commands += map(_step_command, replicate_commands(plan.nodes, node_ids))
    commands += _restore_commands(plan, list(overrides), is_managed=is_managed)
    commands += _readiness_check_commands(plan)
    return [command._asdict() for command in commands]


def _replication_commands(plan: Plan) -> list[dict[str, str]]:
    """Return the equivalent of `cluster_commands` without cluster mode. The nodes' files name the primary."""
    from valkey_bootstrap.operations.drivers.replication.sentinels import STARTUP_PERIODS, STEADY_PERIODS
    from valkey_bootstrap.reconcile.readiness import write_check_commands

    [primary] = plan.primaries
    address = primary_address(plan, primary.name)
    commands = [_start_command(plan, node) for node in plan.servers]
    commands += [_NodeCommand(node.name, f"REPLICAOF {address.host} {address.port}") for node in plan.replicas]
    commands += [_start_command(plan, node) for node in plan.sentinels]
    for periods in (STARTUP_PERIODS, STEADY_PERIODS):
        commands += [_NodeCommand(node.name, " ".join(periods)) for node in plan.sentinels]
    commands += [_NodeCommand(primary.name, " ".join(args)) for args in write_check_commands(primary.served_slots)]
    return [command._asdict() for command in commands]


def _start_command(plan: Plan, node: PlannedNode) -> _NodeCommand:
    binary = node.container.program if node.container else plan.server.path
    return _NodeCommand(node.name, " ".join([binary, *server_arguments(node, node.setting("dir"))]))


def _step_command(step: Step) -> _NodeCommand:
    return _NodeCommand(step.node, " ".join(step.command))


def _readiness_check_commands(plan: Plan) -> Iterator[_NodeCommand]:
    from valkey_bootstrap.reconcile.readiness import (
        READINESS_KEY,
        network_probe_commands,
        plan_network_probes,
        write_check_commands,
    )

    for node in plan.primaries:
        for command in write_check_commands(node.slots):
            yield _NodeCommand(node.name, " ".join(command))
    if plan.network is None:
        return
    slots = {node.name: node.slots for node in plan.primaries}
    for source, targets in plan_network_probes(plan, plan.layout).items():
        for _, address in targets:
            first, last = slots[source][0]
            for command in network_probe_commands(covering_key(first, last, READINESS_KEY), address):
                yield _NodeCommand(source, " ".join(command))


def _restore_commands(plan: Plan, keys: Sequence[str], *, is_managed: bool) -> Iterator[_NodeCommand]:
    from valkey_bootstrap.reconcile.tuning import DEFAULTS

    for node in plan.nodes:
        for key in keys:
            original = node.setting(key, DEFAULTS[key]) if is_managed else "<previous value>"
            yield _NodeCommand(node.name, f"CONFIG SET {key} {original}")
