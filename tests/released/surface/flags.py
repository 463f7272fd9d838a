"""The command line: commands with their plain words and flags, and the values, defaults and variables of these."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module

import click

from .names import kept_forms
from .words import DEMAND, PACKAGE, Item, literal


def commands() -> dict[str, click.Command]:
    """Return every command by its name, and by its aliases."""
    app = import_module(f"{PACKAGE}.cli.app")
    group = next(each for each in vars(app).values() if isinstance(each, click.Group))
    context = click.Context(group)
    names = [*group.list_commands(context), *getattr(app, "ALIASES", ())]
    return {name: group.get_command(context, name) for name in names}


def spellings(option: click.Parameter) -> list[str]:
    """Return all flags that give an option, also those of earlier versions."""
    flags = [*option.opts, *option.secondary_opts]
    old_flags = getattr(kept_forms(), "OLD_FLAGS", {})
    return flags + [old for old, new in old_flags.items() if new in flags]


def describe() -> Iterator[Item]:
    for name, command in commands().items():
        subject = f"$ {name}"
        yield subject, ""
        for parameter in command.params:
            words = _option_words(parameter) if isinstance(parameter, click.Option) else _argument_words(parameter)
            yield from ((subject, word) for word in words)


def _argument_words(argument: click.Parameter) -> Iterator[str]:
    yield "WORD"
    if argument.nargs == -1:
        yield "WORD..."
    if argument.required:
        yield f"{DEMAND}WORD"


def _option_words(option: click.Option) -> Iterator[str]:
    variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or ()
    choices = option.type.choices if isinstance(option.type, click.Choice) else ()
    takes_value = not (option.is_flag or option.count)
    for flag in spellings(option):
        yield f"{flag}=" if takes_value else flag
        if not flag.startswith("--"):
            continue
        yield from (f"{flag}={choice}" for choice in choices)
        yield from (f"{flag}=${variable}" for variable in variables)
        if option.multiple or flag == "--address":  # `_compat.replace_old_flags` joins its values
            yield f"{flag}..."
        if option.required:
            yield DEMAND + flag
        if takes_value and isinstance(option.default, int | float | str):
            yield f"{flag}:default={literal(option.default)}"
