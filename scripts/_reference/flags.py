"""Generates docs/reference/commands.md from the commands' help."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator, Mapping

import click

from valkey_bootstrap.cli.app import cli
from valkey_bootstrap.cli.help_pages import MAIN_HEADING, command_examples, group_options

INTRODUCTION = """\
# Commands and flags

<!-- Written by scripts/reference from the help of the commands. Do not edit. -->

This page collects `valkey-bootstrap COMMAND --help` for every command. Shared flags are listed at the end; a command's
own entry for a flag takes precedence. Environment variables are abbreviated: `_NODES` means `VALKEY_BOOTSTRAP_NODES`.
See also [CLUSTER and NODE](cli.md#clusters-and-nodes), and [Configuration](configuration.md).
"""

SHARED = {
    # Heading -> a command, and those of its flags that other commands have, too.
    "Cluster selection flags": ("status", "--cluster --config --runtime --state-root"),
    "Authentication flags": (
        "status",
        "--password-file --user --tls --tls-ca --tls-cert --tls-key --tls-key-password-file",
    ),
    "Topology change flags": ("rebalance", "--dry-run --timeout --slots-at-once"),
    "Output flags": ("status", "--output --json --quiet --progress --color --verbose"),
}

MAX_TABLE_ROWS = 20
"""A command with more flags of its own gets the headings of its help."""

Rows = dict[str, str]
"""The longest name of a flag -> its row in a table."""


def page() -> str:
    """Return the text of the page."""
    context = click.Context(cli)
    commands = {name: cmd for name in cli.list_commands(context) if (cmd := cli.get_command(context, name))}
    shared = {
        heading: {flag: row for flag, row in _rows(commands[name].params).items() if flag in flags.split()}
        for heading, (name, flags) in SHARED.items()
    }
    linked = {_link(heading.lower()): rows for heading, rows in shared.items()}
    creation = {"[flags of `create`](#create)": _rows(commands["create"].params)}
    parts = [INTRODUCTION, ", ".join(map(_link, commands)) + "\n"]
    for name, command in commands.items():
        parts += _description(name, command)
        if name == "create":
            parts += _flags(name, command, {})
        else:
            parts += _flags(name, command, creation if name in ("run", "serve") else linked)
    for heading, rows in shared.items():
        parts += [f"## {heading}\n", _table(rows)]
    return "\n".join(parts)


def _description(name: str, command: click.Command) -> Iterator[str]:
    # click caches a command's help option, whose names come from the context.
    usage = " ".join(command.collect_usage_pieces(click.Context(command, **cli.context_settings)))
    yield f"## {name}\n\n`valkey-bootstrap {name} {usage}`\n\n{inspect.cleandoc(command.help or '')}\n"
    examples = command_examples(name)
    if examples:
        yield "\n".join(["```sh", *examples, "```\n"])


def _flags(name: str, command: click.Command, shared: Mapping[str, Rows]) -> Iterator[str]:
    """List a command's flags. Those in `shared`, whose keys are links, are only linked."""
    rows = _rows(command.params)
    if name == "reset":
        # It deletes all keys, so it refuses a name that comes only from the environment.
        rows["--cluster"] = rows["--cluster"].replace("`_NAME`", "")
    own, links = dict(rows), []
    for link, group in shared.items():
        same = [flag for flag, row in group.items() if rows.get(flag) == row]
        if len(same) > len(group) / 2:
            own = {flag: row for flag, row in own.items() if flag not in same}
            missing = ", ".join(f"`{flag}`" for flag in group if flag not in rows)
            links.append(link + (f" (except {missing})" if missing else ""))
    if len(own) > MAX_TABLE_ROWS:
        yield from _grouped_tables(name, command, own)
    elif own:
        yield _table(own)
    if links:
        yield f"It {'also ' if own else ''}takes the {', '.join(links)}.\n"


def _grouped_tables(name: str, command: click.Command, own: Rows) -> Iterator[str]:
    for heading, options in group_options(name, command.params).items():
        rows = {flag: row for flag, row in _rows(options).items() if flag in own}
        if not rows:
            continue
        if heading != MAIN_HEADING:
            yield f"### {heading}\n"
        yield _table(rows)


def _rows(params: Iterable[click.Parameter]) -> Rows:
    options = (param for param in params if isinstance(param, click.Option) and not param.hidden)
    return {max(option.opts, key=len): _row(option, click.Context(cli)) for option in options}


def _row(option: click.Option, context: click.Context) -> str:
    value = "" if option.is_flag or option.count else " " + option.make_metavar(context).strip("[]")
    meaning, _, default = (option.help or "").partition("  [default: ")
    if not default and value and isinstance(option.default, str | float):
        default = str(option.default)
    # Any other environment variables are legacy names.
    variable = option.envvar if isinstance(option.envvar, str) else next(iter(option.envvar or ()), "")
    cells = (
        f"`{', '.join(option.opts)}{value}`",
        re.sub(r" +", " ", meaning),
        default.removesuffix("]"),
        variable and f"`{variable.removeprefix('VALKEY_BOOTSTRAP')}`",
    )
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |\n"


def _table(rows: Rows) -> str:
    return "| Flag | Description | Default | Variable |\n|---|---|---|---|\n" + "".join(rows.values())


def _link(heading: str) -> str:
    return f"[{heading}](#{heading.replace(' ', '-')})"
