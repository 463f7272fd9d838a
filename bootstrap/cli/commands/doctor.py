"""`valkey-bootstrap doctor`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from valkey_bootstrap.cli import options, render, style
from valkey_bootstrap.cli.context import EXIT_NOT_HEALTHY, ClusterCliContext, Exit
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.exports.client_access import make_client_access
from valkey_bootstrap.exports.clients import CLIENTS, snippet_lines
from valkey_bootstrap.planning.text import listing, plural

if TYPE_CHECKING:
    from valkey_bootstrap.doctor.evidence import Finding
    from valkey_bootstrap.exports.clients import Client
    from valkey_bootstrap.operations.advice.doctor import Diagnosis


@click.command(short_help="Find out what is wrong with a cluster.")
@options.cluster_argument("[CLUSTER | HOST:PORT...]")
@click.option("--quick", is_flag=True, help="Only ask the nodes what they know of each other. Test no connections.")
@click.option(
    "--client",
    type=click.Choice(CLIENTS),
    help="Client library for the example that is shown if clients need an address map.  [default: redis-py]",
)
@click.option(
    "--primary-name",
    metavar="NAME",
    help="Which primary to examine, if HOST:PORT is a Sentinel that watches several.",
)
@options.login_options
@options.where_options
@options.output_options("text", "json", quiet="Print only the node and the cause of each problem.")
def doctor(quick: bool, client: Client | None, primary_name: str | None, **flags: Any) -> None:
    """Find out what is wrong with a cluster, and how to fix it. Nothing is changed.

    The doctor asks every node, and tests the connections to all nodes from this machine and from inside the containers.

    For a cluster that this tool did not create, give HOST:PORT of several nodes, since nodes may have lost each other.
    HOST:PORT may also be a Sentinel: the doctor then finds its primary, the replicas and the other Sentinels.

    The exit code is 7 if the cluster does not work. Warnings do not change the exit code.
    """
    frame = ClusterCliContext(flags)
    found = frame.run(lambda: _examine(frame, primary_name, quick=quick))
    document: object = found.as_dict()
    # Commands in the JSON output do not depend on how this tool was invoked, unless the caller sets its name.
    if os.environ.get(options.environment("program")):
        document = _with_own_commands(document)
    frame.show(
        document,
        frame.with_own_commands(_diagnosis_text(found, client, frame.stdout)),
        quiet=[f"{finding.node or found.status.name} {finding.cause}" for finding in found.findings],
    )
    if not found.healthy:
        raise Exit(EXIT_NOT_HEALTHY)


async def _examine(frame: ClusterCliContext, primary_name: str | None, *, quick: bool) -> Diagnosis:
    from valkey_bootstrap.api import Cluster
    from valkey_bootstrap.operations.lookup.discover_sentinel import SentinelSeeds, discover_watched

    deployment = await frame.find(every_seed=True)
    if isinstance(deployment, SentinelSeeds):
        deployment = await discover_watched(deployment, primary_name)
    elif primary_name not in (None, deployment.discovery.primary_name):
        message = f'"{deployment.name}" has no Sentinels that watch "{primary_name}"'
        raise UsageError(message, code="no-such-cluster", hint="leave out --primary-name")
    return await Cluster(deployment).doctor(quick=quick, observer=frame.progress)


def _with_own_commands(value: object) -> object:
    if isinstance(value, dict):
        return {key: _with_own_commands(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_with_own_commands(each) for each in value]
    if isinstance(value, str):
        return style.in_this_program(value)
    return value


def _diagnosis_text(found: Diagnosis, client: Client | None, stdout: style.Style) -> Iterator[str]:
    causes = {finding.cause for finding in found.findings}
    if len(found.status.stopped) == len(found.status.nodes) and causes == {"server-stopped"}:
        yield render.stopped_text(found.status)
        return
    for block in _blocks(found):
        for finding in _joined(block.findings):
            yield from _finding_lines(finding, stdout)
        yield from (_row("repair", text) for text in block.steps)
        yield ""
    # Nodes that moved announce their new addresses once they meet again.
    if found.remap and "stale-address" not in causes:
        library = client or "redis-py"
        access = make_client_access(found.status, remap=found.remap)
        yield f"Clients on this machine need an address map to reach the cluster, as in {library}:"
        yield ""
        yield from (f"    {line}".rstrip() for line in snippet_lines(library, access))
        yield ""
    elif client and found.healthy:
        yield "Clients on this machine need no address map: they can reach the announced addresses"
    yield from found.notes
    for place in found.evidence.untried:
        yield f"not tried {place}"
    yield _summary_line(found)


class _Block(NamedTuple):
    """A group of findings, and the repair steps printed below them."""

    findings: list[Finding]
    steps: list[str]


def _blocks(found: Diagnosis) -> list[_Block]:
    """Group the findings in repair plan order. Each finding appears above the first step that addresses it."""
    served = {position for step in found.steps for position in step.findings}
    blocks = [_Block([finding], []) for position, finding in enumerate(found.findings) if position not in served]
    shown: set[int] = set()
    for step in found.steps:
        new = [found.findings[position] for position in sorted(step.findings) if position not in shown]
        if new:
            blocks.append(_Block(new, []))
        blocks[-1].steps.append(step.text)
        shown.update(step.findings)
    return blocks


def _summary_line(found: Diagnosis) -> str:
    errors = len(found.errors)
    warnings = len(found.findings) - errors
    counts = [plural(len(found.status.nodes), "node")]
    if errors:
        counts.append(plural(errors, "error"))
    if warnings:
        counts.append(plural(warnings, "warning"))
    state = "is healthy" if found.healthy else "is not healthy"
    return f'{found.status.discovery.title} "{found.status.name}" {state}: {", ".join(counts)}'


def _joined(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Merge identical findings about several nodes into one, which keeps the evidence of the first."""
    alike: dict[Finding, list[Finding]] = {}
    for finding in findings:
        alike.setdefault(replace(finding, node="", evidence=(), repair=""), []).append(finding)
    for first, *others in alike.values():
        yield replace(first, node=listing([first.node, *(each.node for each in others)], most=8))


def _finding_lines(finding: Finding, stdout: style.Style) -> Iterator[str]:
    mark = stdout.paint("!", fg="yellow")
    if finding.level == "error":
        mark = stdout.paint(stdout.failed, fg="red")
    node = stdout.paint(finding.node, bold=True)
    if finding.node:
        node += ": "
    yield f"{mark} {node}{finding.text} ({finding.cause})"
    if finding.setting:
        yield _row("setting", finding.setting)
    yield from (_row("seen", line) for line in finding.evidence)


def _row(title: str, text: str) -> str:
    return f"    {title:<8} {text}"
