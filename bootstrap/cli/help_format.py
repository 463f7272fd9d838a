"""Formats the `--help` output."""

from __future__ import annotations

import re
from collections.abc import Iterable

import click

_JOINER = "\N{NON-BREAKING HYPHEN}"

_RANGE = re.compile(r"(  \[|; )(?:[\d.]+<=)?x[<>]=[\d.]+\]")
"""Matches click's note on the numeric range of a flag. The error for an invalid value states the range anyway."""


class _Formatter(click.HelpFormatter):
    """Never wraps at a hyphen, since users copy flags and commands from the help."""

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
