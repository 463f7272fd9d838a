"""Prints a newly created or formed cluster, in human-readable and machine-readable formats."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from valkey_bootstrap.cli import render, style
from valkey_bootstrap.cli.connection_hints import command_lines
from valkey_bootstrap.cli.context import CliContext, print_json, print_lines
from valkey_bootstrap.cli.environment import environment, environment_text, hosts_line
from valkey_bootstrap.cli.output import OutputOptions
from valkey_bootstrap.events import FLOOR
from valkey_bootstrap.planning.text import plural

if TYPE_CHECKING:
    from valkey_bootstrap.api import Cluster
    from valkey_bootstrap.events import Event, Observer
    from valkey_bootstrap.operations.lifecycle.create_result import CreateResult


def observe_creation(frame: CliContext) -> Observer:
    """Return an observer that shows the progress. If the cluster is new, a second Ctrl-C advises deleting it."""

    def observe(event: Event) -> None:
        if event.name == "plan.made" and not event.fields["exists"]:
            hint = f"delete the cluster: `valkey-bootstrap delete {event.cluster}`"
            frame.interruption.leave_hint = style.in_this_program(hint, frame.output.state_root)
        frame.progress(event)

    return observe


def creation_of(cluster: Cluster) -> CreateResult:
    assert cluster.created is not None, "the cluster comes from `create`, `form` or a command that does the same"
    return cluster.created


def tell_ready(cluster: Cluster, output: OutputOptions, ending: str = "") -> None:
    """Report on stderr that a cluster is ready and, with -v, how long each phase took."""
    made = creation_of(cluster)
    if not made.proven:
        state = "started"
    elif made.changed:
        state = "ready"
    else:
        state = "healthy, nothing was changed"
    if made.deployment.runtime:
        subject = f'{made.deployment.discovery.title} "{made.plan.name}"'
    else:
        subject = f"The cluster of {plural(len(cluster.nodes), 'server')}"
    stderr = style.stderr(output.color)
    stderr.write(f"{subject} is {state} ({made.seconds:.1f}s){ending}")
    if output.verbose:
        stderr.write("\n".join([*render.timeline_lines(made.timeline, made.seconds), ""]))


def variables_of(cluster: Cluster) -> dict[str, str]:
    made = creation_of(cluster)
    deployment = made.deployment
    primary = made.status.primary
    login = deployment.access.credentials
    return environment(cluster.name, cluster.nodes, login, deployment.discovery, primary.name if primary else "")


def show_created(cluster: Cluster, output: OutputOptions) -> None:
    """Print a cluster that this command created or formed, in the requested format."""
    made = creation_of(cluster)
    if output.talks:
        tell_ready(cluster, output, "\n")
    if output.format == "json":
        outcome = {
            "created": made.made,
            "changed": made.changed,
            "seconds": round(made.seconds, 3),
            "phases": [phase.as_dict() for phase in made.timeline.phases],
            **FLOOR,
        }
        print_json(made.status.as_dict() | outcome)
    elif output.format == "env":
        print_lines(environment_text(variables_of(cluster)))
    elif output.quiet:
        print_lines([hosts_line(cluster.nodes)])
    else:
        where = _state_root_flag(made, output.state_root)
        commands = command_lines(made.status, made.plan, program=style.program(), where=where)
        print_lines([*render.status_rows(made.status), "", *commands])


def _state_root_flag(made: CreateResult, state_root: str | None) -> str:
    """Return ``--state-root`` with a leading space, or "" if later commands do not need it for this cluster."""
    login = made.status.credentials
    # The engine tracks container clusters. Only their passwords and certificates are in the state root.
    uses_root = made.plan.network is None or login.user is not None or login.tls
    if state_root and uses_root:
        return f" --state-root {shlex.quote(state_root)}"
    return ""
