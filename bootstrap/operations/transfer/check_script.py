"""Validates a command file before its first line runs, as far as the server can tell in advance."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.data.script import ScriptLine, read_line_batch
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.transfer.command_table import CommandTable
from valkey_bootstrap.operations.transfer.permissions import parse_missing_rules, permission_error
from valkey_bootstrap.operations.transfer.source_summary import CommandFile
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.reconcile.connections.all_nodes import open_clients
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.text import listing

_MAX_PROBLEMS_SHOWN = 5
_MAX_NAME_BYTES = 40


@dataclass(slots=True)
class _ProblemList:
    """The problems in a script, each with the first line on which it occurs."""

    first_lines: dict[str, int] = field(default_factory=dict)
    unknown: list[str] = field(default_factory=list)
    has_cross_slot: bool = False

    def add(self, line: ScriptLine, text: str) -> None:
        self.first_lines[text] = min(line.number, self.first_lines.get(text, line.number))

    def describe(self) -> str:
        in_order = sorted(self.first_lines, key=lambda text: self.first_lines[text])
        return listing(
            [f"line {self.first_lines[text]}: {text}" for text in in_order], _MAX_PROBLEMS_SHOWN, separator="; "
        )


async def check_script(commands: CommandFile, table: CommandTable, *, allow_unknown: bool, cluster_mode: bool) -> None:
    """Raise `NodeFailed` for lines that a server would reject regardless of its data.

    `allow_unknown` accepts unknown commands, for servers that gain commands during the load. Without `cluster_mode`, a
    command may combine any keys.
    """
    problems = _ProblemList()
    examples = commands.summary.examples
    _check_syntax(examples, table, problems, allow_unknown=allow_unknown)
    if any(_needs_line_check(line, table) for line in examples):
        remaining = commands.script.lines()
        while lines := await in_thread(read_line_batch, remaining):
            _check_syntax(lines, table, problems, allow_unknown=allow_unknown)
            if cluster_mode:
                await _check_slots([line for line in lines if _needs_line_check(line, table)], table, problems)
    if problems.first_lines:
        message = f"`{commands.name}`, {problems.describe()}; nothing was loaded"
        raise NodeFailed(message, code="refused", hint=await _build_hint(problems, table))


def _needs_line_check(line: ScriptLine, table: CommandTable) -> bool:
    info = table.known.get(line.args[0].upper()) if table.known else None
    return info is not None and info.needs_line_check


def _check_syntax(
    lines: Iterable[ScriptLine], table: CommandTable, problems: _ProblemList, *, allow_unknown: bool
) -> None:
    if table.known is None:
        return
    for line in lines:
        info = table.info(line.args)
        if info is None and not allow_unknown:
            name = _command_name(line, table)
            problems.add(line, f"unknown command {name}")
            problems.unknown.append(name)
        elif info is not None and not info.accepts_arg_count(len(line.args)):
            problems.add(line, f"wrong number of arguments for {_command_name(line, table)}")


async def _check_slots(lines: Sequence[ScriptLine], table: CommandTable, problems: _ProblemList) -> None:
    keys = await table.find_keys(lines)
    for line in lines:
        if len(set(map(key_slot, keys[line.number]))) > 1:
            problems.add(line, f"{_command_name(line, table)} has keys in different slots")
            problems.has_cross_slot = True


def _command_name(line: ScriptLine, table: CommandTable) -> str:
    """Return the command name of a line, including its subcommand if it has one."""
    info = (table.known or {}).get(line.args[0].upper())
    args = line.args[: 2 if info and info.subcommands else 1]
    return b" ".join(args)[:_MAX_NAME_BYTES].upper().decode(errors="replace")


async def _build_hint(problems: _ProblemList, table: CommandTable) -> str:
    hints = []
    if problems.has_cross_slot:
        hints.append("use one line per key, or give the keys the same hash tag: {user1}:name, {user1}:age")
    if problems.unknown:
        hints.append(await _unknown_command_hint(problems.unknown[0], table))
    return "; ".join(hints) or "correct the file"


async def _unknown_command_hint(name: str, table: CommandTable) -> str:
    if "." in name:
        return f"{name} needs a module: use --module, or another image"
    (reply,) = await table.primaries.send_to_one([("COMMAND", "LIST")])
    known = [command.decode().upper().replace("|", " ") for command in reply] if isinstance(reply, list) else []
    similar = get_close_matches(name, known, n=1)
    return f"did you mean {similar[0]}?" if similar else "write one command per line"


async def check_permissions(cluster: Deployment, node: str, examples: Sequence[ScriptLine]) -> None:
    """Raise `NodeFailed` listing all of these commands that the user may not run.

    A server checks permissions as soon as a command is queued in a transaction. The transaction never runs, because its
    dedicated connection is closed first. If the user may not run `MULTI`, nothing is checked.
    """
    async with open_clients(cluster.access.connect, {node: cluster.addresses[node]}) as clients:
        (reply,) = await clients.run(node, ("MULTI",))
        if isinstance(reply, ServerError):
            return
        # The second MULTI is rejected, but it keeps the commands from running if the connection was reopened.
        # Without DISCARD, the connection's last commands would be queued too; see `own_traffic`.
        *replies, _ = await clients.run_raw(node, ("MULTI",), *(line.args for line in examples), ("DISCARD",))
    rules = parse_missing_rules(replies)
    if rules:
        raise permission_error(node, rules)
