"""Lays out the texts of `--help`."""

from __future__ import annotations

import re
from collections.abc import Iterable

import click

_JOINER = "\N{NON-BREAKING HYPHEN}"

_RANGE = re.compile(r"(  \[|; )(?:[\d.]+<=)?x[<>]=[\d.]+\]")
"""How click describes the numbers that a flag takes. The error for a wrong one says the same."""


class _Formatter(click.HelpFormatter):
    """Breaks no line at a hyphen, since flags and commands are copied from the text."""

    def write_text(self, text: str) -> None:
        super().write_text(_joined(text))

    def write_dl(self, rows: Iterable[tuple[str, str]], col_max: int = 30, col_spacing: int = 2) -> None:
        super().write_dl([(term, _joined(_without_range(text))) for term, text in rows], col_max, col_spacing)

    def getvalue(self) -> str:
        return super().getvalue().replace(_JOINER, "-")


class HelpContext(click.Context):
    formatter_class: type[click.HelpFormatter] = _Formatter


def _joined(text: str) -> str:
    return text.replace("-", _JOINER)


def _without_range(text: str) -> str:
    return _RANGE.sub(lambda match: "]" if match[1] == "; " else "", text)
