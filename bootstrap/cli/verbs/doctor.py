"""`valkey-bootstrap doctor`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from valkey_bootstrap.cli import options, render, style
from valkey_bootstrap.cli.verb import ClusterFrame, Exit
from valkey_bootstrap.exports.client_access import make_client_access
from valkey_bootstrap.exports.clients import CLIENTS, snippet_lines
from valkey_bootstrap.planning.text import listing, plural

if TYPE_CHECKING:
    from valkey_bootstrap.doctor.evidence import Finding
    from valkey_bootstrap.exports.clients import Client
    from valkey_bootstrap.operations.observe.doctor import Diagnosis


@click.command(short_help="Find out what is wrong with a cluster.")
@options.cluster_argument("[CLUSTER | HOST:PORT...]")
@click.option("--quick", is_flag=True, help="Only ask the nodes what they know of each other. Test no connections.")
@click.option(
    "--client",
    type=click.Choice(CLIENTS),
    help="Client library for the example that is shown if clients need an address map.  [default: redis-py]",
)
@options.login_options
@options.where_options
@options.output_options("text", "json", quiet="Print only the node and the cause of each problem.")
def doctor(quick: bool, client: Client | None, **flags: Any) -> None:
    """Find out what is wrong with a cluster, and how to fix it. Nothing is changed.

    The doctor asks every node, and tests the connections to all nodes from this machine and from inside the containers.

    For a cluster that this tool did not create, give HOST:PORT of several nodes, since nodes may have lost each other.

    The exit code is 7 if the cluster does not work. Warnings do not change the exit code.
    """
    frame = ClusterFrame(flags)
    found = frame.on_cluster(lambda cluster: cluster.doctor(quick=quick, observer=frame.progress), every_seed=True)
    # Programs get the same commands however this one was started, unless they say what it is called.
    named = os.environ.get(options.environment("program"))
    frame.show(
        _with_own_commands(found.as_dict()) if named else found.as_dict(),
        frame.with_own_commands(_text(found, client, frame.stdout)),
        quiet=[f"{finding.node or found.status.name} {finding.cause}" for finding in found.findings],
    )
    if not found.healthy:
        raise Exit(7)


def _with_own_commands(value: object) -> object:
    if isinstance(value, dict):
        return {key: _with_own_commands(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_with_own_commands(each) for each in value]
    return style.in_this_program(value) if isinstance(value, str) else value


def _text(found: Diagnosis, client: Client | None, stdout: style.Style) -> Iterator[str]:
    name, nodes = found.status.name, len(found.status.nodes)
    if len(found.status.stopped) == nodes and {finding.cause for finding in found.findings} == {"server-stopped"}:
        yield render.stopped_text(found.status)
        return
    for finding in _joined(found.findings):
        yield from _finding(finding, stdout)
        yield ""
    # Nodes that moved announce their new addresses once they are introduced again.
    if found.remap and all(finding.cause != "stale-address" for finding in found.findings):
        library, access = client or "redis-py", make_client_access(found.status, remap=found.remap)
        yield f"Clients on this machine need an address map to reach the cluster, as in {library}:"
        yield ""
        yield from (f"    {line}".rstrip() for line in snippet_lines(library, access))
        yield ""
    elif client and found.healthy:
        yield "Clients on this machine need no address map: they can reach the announced addresses"
    for place in found.evidence.untried:
        yield f"not tried {place}"
    errors, warnings = len(found.errors), len(found.findings) - len(found.errors)
    counts = ", ".join(plural(count, what) for count, what in ((errors, "error"), (warnings, "warning")) if count)
    state = "is healthy" if found.healthy else "is not healthy"
    yield f'Cluster "{name}" {state}: {plural(nodes, "node")}{", " if counts else ""}{counts}'


def _joined(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Yield one finding for equal ones about several nodes. It has the evidence of the first one."""
    alike: dict[Finding, list[Finding]] = {}
    for finding in findings:
        alike.setdefault(replace(finding, node="", evidence=()), []).append(finding)
    for first, *others in alike.values():
        yield replace(first, node=listing([first.node, *(each.node for each in others)], 8))


def _finding(finding: Finding, stdout: style.Style) -> Iterator[str]:
    error = finding.level == "error"
    mark = stdout.paint(stdout.failed, fg="red") if error else stdout.paint("!", fg="yellow")
    node = f"{stdout.paint(finding.node, bold=True)}{': ' if finding.node else ''}"
    yield f"{mark} {node}{finding.text} ({finding.cause})"
    rows = [("setting", finding.setting), *(("seen", line) for line in finding.evidence), ("repair", finding.repair)]
    for title, text in rows:
        if text:
            yield f"    {title:<8} {text}"
