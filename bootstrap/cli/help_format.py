"""Formats the `--help` output."""

from __future__ import annotations

import re
from collections.abc import Iterable

import click

_NON_BREAKING_HYPHEN = "\N{NON-BREAKING HYPHEN}"
_NON_BREAKING_SPACE = "\N{NO-BREAK SPACE}"

_RANGE = re.compile(r"(  \[|; )(?:[\d.]+<=)?x[<>]=[\d.]+\]")
"""Matches click's note on the numeric range of a flag. The error for an invalid value states the range anyway."""


class _CopySafeFormatter(click.HelpFormatter):
    """Never wraps at a hyphen or within backticks, since users copy flags and commands from the help."""

    def write_text(self, text: str) -> None:
        super().write_text(_protect(text))

    def write_dl(self, rows: Iterable[tuple[str, str]], col_max: int = 30, col_spacing: int = 2) -> None:
        super().write_dl([(term, _protect(_strip_range(text))) for term, text in rows], col_max, col_spacing)

    def getvalue(self) -> str:
        return super().getvalue().replace(_NON_BREAKING_HYPHEN, "-").replace(_NON_BREAKING_SPACE, " ")


class HelpContext(click.Context):
    formatter_class: type[click.HelpFormatter] = _CopySafeFormatter


def _protect(text: str) -> str:
    text = re.sub(r"`[^`]*`", lambda match: _NON_BREAKING_SPACE.join(match[0].split()), text)
    return text.replace("-", _NON_BREAKING_HYPHEN)


def _strip_range(text: str) -> str:
    return _RANGE.sub(lambda match: "]" if match[1] == "; " else "", text)
