"""`valkey-bootstrap call`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import click

from valkey_bootstrap._compat import REFUSED_AFTER_COMMAND
from valkey_bootstrap.cli import options, style
from valkey_bootstrap.cli.context import ClusterCliContext, Exit, typed
from valkey_bootstrap.cli.progress import show_warning
from valkey_bootstrap.cli.suggestions import late_options
from valkey_bootstrap.errors import NodeFailed, UsageError
from valkey_bootstrap.operations.lookup.cluster_query import is_address, misplaced
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.redaction import shown_command

if TYPE_CHECKING:
    from valkey_bootstrap.api import Cluster
    from valkey_bootstrap.operations.lookup.call import Answer, Which


@click.command(
    short_help="Send a server command to all nodes.",
    context_settings={"ignore_unknown_options": False, "allow_interspersed_args": False},
)
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[--] COMMAND [ARG]...")
@options.cluster_option
@click.option("--primaries", is_flag=True, help="Send the command to primaries only.")
@click.option("--replicas", is_flag=True, help="Send the command to replicas only.")
@options.node_option("Send the command to this node only. Repeatable.")
@options.timeout_option("Seconds that a node may take to answer.")
@options.login_options
@options.where_options
@options.output_options("text", "json", quiet="Print only the answers.")
def call(
    command: tuple[str, ...], primaries: bool, replicas: bool, nodes: tuple[str, ...], timeout: float, **flags: Any
) -> None:
    """Send a server command, such as DBSIZE, to all nodes at the same time, and print their answers.

    A command with a key, such as GET, goes only to the primary that has the key, unless a flag chooses the nodes.

    All flags come before the server command.

    The exit code is 5 if a node refused the command or did not answer.
    """
    frame = ClusterCliContext(flags, *nodes)
    late = late_options(command, typed(), REFUSED_AFTER_COMMAND)
    if late:
        raise late
    if command and is_address(command[0]):
        raise misplaced(typed(), command[0])
    if sum((primaries, replicas, bool(nodes))) > 1:
        raise UsageError("--primaries, --replicas and --node cannot be combined", hint="give only one of them")

    chosen: Which | tuple[str, ...]
    if primaries:
        chosen = "primaries"
    elif replicas:
        chosen = "replicas"
    else:
        chosen = nodes or "owner"

    async def work(cluster: Cluster) -> tuple[str, list[Answer]]:
        if command[:1] == (cluster.name,):
            raise misplaced(typed(), cluster.name)
        answers = await cluster.call(*command, which=chosen, timeout=timeout)
        if all(answer.error for answer in answers):
            status = await cluster.status()
            if len(status.stopped) == len(cluster.nodes) and frame.output.format != "json":
                hint = f"start it: `valkey-bootstrap start {cluster.name}`"
                taken = {doubt.node: doubt.text for doubt in status.agreement.doubts if doubt.port_taken}
                raise NodeFailed(f'the cluster "{cluster.name}" is stopped', code="stopped", hint=hint, nodes=taken)
        elif [word.upper() for word in command[:2]] == ["CONFIG", "REWRITE"] and ":" not in cluster.name:
            keep = f"`valkey-bootstrap set {cluster.name} KEY=VALUE`"
            show_warning(
                frame.output, f"the configuration files are written anew at each start; to keep a setting: {keep}"
            )
        return cluster.name, answers

    name, answers = frame.on_cluster(work)
    document = {"format_version": FORMAT_VERSION, "name": name, "command": shown_command(command)}
    frame.show_verbatim(
        document | {"nodes": [answer.as_dict() for answer in answers]}, _answers_text(answers, frame.stdout)
    )
    if any(answer.error for answer in answers):
        raise Exit(NodeFailed.exit_code)


def _answers_text(answers: Sequence[Answer], stdout: style.Style) -> Iterator[str]:
    texts = [_answer_lines(answer, stdout) for answer in answers]
    width = max((len(answer.node) for answer in answers), default=0)
    one_line_each = all(len(text) == 1 for text in texts)
    for answer, text in zip(answers, texts, strict=True):
        name = stdout.paint(answer.node.ljust(width), bold=True)
        role = answer.role or "unknown"
        front = f"{name}  {role:<7}"
        if one_line_each:
            yield f"{front}  {text[0]}"
        else:
            yield front.rstrip()
            yield from (f"    {line}" for line in text)


def _answer_lines(answer: Answer, stdout: style.Style) -> list[str]:
    if answer.error:
        return [f"{stdout.paint('error:', fg='red')} {answer.error}"]
    return list(reply_lines(answer.reply))


def reply_lines(reply: object) -> Iterator[str]:
    """Yield the human-readable lines of a reply. List elements are numbered."""
    if reply is None:
        yield "(nil)"
    elif isinstance(reply, list):
        if not reply:
            yield "(empty)"
        for number, each in enumerate(reply, 1):
            front = f"{number}) "
            for line in reply_lines(each):
                yield f"{front}{line}"
                front = " " * len(front)
    else:
        yield from str(reply).splitlines() or [""]
