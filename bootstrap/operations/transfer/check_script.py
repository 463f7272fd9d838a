"""Validates a command file before its first line runs, as far as the server can tell in advance."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.data.script import ScriptLine, next_lines
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.transfer.command_table import CommandTable
from valkey_bootstrap.operations.transfer.permissions import lacking, not_permitted
from valkey_bootstrap.operations.transfer.source_summary import CommandFile
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import open_clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.nodes import ServerError

_SHOWN_MISTAKES = 5
_SHOWN_NAME = 40
_SEVERAL_SLOTS = "has keys of several slots"


@dataclass(slots=True)
class _Mistakes:
    """The problems in a script, each with the first line on which it occurs."""

    first_lines: dict[str, int] = field(default_factory=dict)
    unknown: list[str] = field(default_factory=list)

    def add(self, line: ScriptLine, text: str) -> None:
        self.first_lines[text] = min(line.number, self.first_lines.get(text, line.number))

    def describe(self) -> str:
        in_order = sorted(self.first_lines, key=lambda text: self.first_lines[text])
        return listing([f"line {self.first_lines[text]}: {text}" for text in in_order], _SHOWN_MISTAKES, separator="; ")


async def check_script(commands: CommandFile, table: CommandTable, *, more_commands: bool, has_slots: bool) -> None:
    """Raise `NodeFailed` for lines that a server would reject regardless of its data.

    `allow_unknown` accepts unknown commands, for servers that gain commands during the load. If `has_slots` is false, a
    command may combine any keys.
    """
    mistakes = _Mistakes()
    examples = commands.outline.examples
    _check_forms(examples, table, mistakes, more_commands=more_commands)
    if any(_needs_each_line(line, table) for line in examples):
        remaining = commands.script.lines()
        while lines := await in_thread(next_lines, remaining):
            _check_forms(lines, table, mistakes, more_commands=more_commands)
            if has_slots:
                await _check_slots([line for line in lines if _needs_each_line(line, table)], table, mistakes)
    if mistakes.first_lines:
        message = f"`{commands.name}`, {mistakes.describe()}; nothing was loaded"
        raise NodeFailed(message, code="refused", hint=await _advice(mistakes, table))


def _needs_each_line(line: ScriptLine, table: CommandTable) -> bool:
    info = table.known.get(line.words[0].upper()) if table.known else None
    return info is not None and info.depends_on_the_line


def _check_forms(lines: Iterable[ScriptLine], table: CommandTable, mistakes: _Mistakes, *, more_commands: bool) -> None:
    if table.known is None:
        return
    for line in lines:
        info = table.info(line.words)
        if info is None and not more_commands:
            name = _name_of(line, table)
            mistakes.add(line, f"unknown command {name}")
            mistakes.unknown.append(name)
        elif info is not None and not info.takes(len(line.words)):
            mistakes.add(line, f"wrong number of arguments for {_name_of(line, table)}")


async def _check_slots(lines: Sequence[ScriptLine], table: CommandTable, mistakes: _Mistakes) -> None:
    keys = await table.find_keys(lines)
    for line in lines:
        if len(set(map(key_slot, keys[line.number]))) > 1:
            mistakes.add(line, f"{_name_of(line, table)} {_SEVERAL_SLOTS}")


def _name_of(line: ScriptLine, table: CommandTable) -> str:
    """Return the command name of a line, including its subcommand if it has one."""
    info = (table.known or {}).get(line.words[0].upper())
    words = line.words[: 2 if info and info.subcommands else 1]
    return b" ".join(words)[:_SHOWN_NAME].upper().decode(errors="replace")


async def _advice(mistakes: _Mistakes, table: CommandTable) -> str:
    advice = []
    if any(text.endswith(_SEVERAL_SLOTS) for text in mistakes.first_lines):
        advice.append("write a line for each key, or give the keys the same tag in braces: {user1}:name, {user1}:age")
    if mistakes.unknown:
        advice.append(await _about_unknown(mistakes.unknown[0], table))
    return "; ".join(advice) or "correct the file"


async def _about_unknown(name: str, table: CommandTable) -> str:
    if "." in name:
        return f"{name} needs a module: use --module, or another image"
    (listed,) = await table.primaries.send_to_one([("COMMAND", "LIST")])
    known = [each.decode().upper().replace("|", " ") for each in listed] if isinstance(listed, list) else []
    similar = get_close_matches(name, known, n=1)
    return f"did you mean {similar[0]}?" if similar else "write one command on each line"


async def check_permissions(cluster: Deployment, node: str, examples: Sequence[ScriptLine]) -> None:
    """Raise `NodeFailed` listing all of these commands that the user may not run.

    A server checks permissions as soon as a command is queued in a transaction. The transaction never runs, because its
    dedicated connection is closed first. If the user may not run `MULTI`, nothing is checked.
    """
    async with open_clients(cluster.access.connect, {node: cluster.addresses[node]}) as clients:
        (begun,) = await clients.run(node, ("MULTI",))
        if isinstance(begun, ServerError):
            return
        # The second MULTI is rejected, but it keeps the commands from running if the connection was reopened.
        rules = lacking(await clients.run_raw(node, ("MULTI",), *(line.words for line in examples)))
    if rules:
        raise not_permitted(node, rules)
