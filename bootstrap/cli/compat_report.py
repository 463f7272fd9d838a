"""Formats the report of `run --cluster-compat`."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

import click

from valkey_bootstrap.cli.style import Style
from valkey_bootstrap.operations.cluster_compat.report import (
    MAX_EXAMPLES,
    WARNING_KINDS,
    Finding,
    Kind,
    Report,
    Subject,
)
from valkey_bootstrap.redaction import escape_control_chars
from valkey_bootstrap.text import plural


class _Texts(NamedTuple):
    title: str
    fix: str


_TEXTS: Mapping[Kind, _Texts] = {
    "cross-slot": _Texts(
        "a command with keys in different slots",
        "give the keys one hash tag, as in {user:1}:cart, or split the command",
    ),
    "transaction": _Texts(
        "a transaction with keys in different slots",
        "give the keys one hash tag, or use a pipeline if it need not be atomic",
    ),
    "undeclared-key": _Texts(
        "a script with an undeclared key in another slot",
        "pass all its keys as key arguments, and give them one hash tag",
    ),
    "sort-pattern": _Texts(
        "a sort pattern that can leave the slot of the key",
        "put the key's hash tag before the *, and use Valkey 8 or Redis 7.4",
    ),
    "no-cluster": _Texts("a script with the flag no-cluster", "remove the flag once the script stays in one slot"),
    "database": _Texts(
        "a database that the cluster lacks",
        "use database 0 with key prefixes; Valkey 9 can raise cluster-databases",
    ),
    "one-node": _Texts(
        "a command that covers only one node",
        "send it to every primary; only some clients do that for you",
    ),
}

_NOTHING_ARRIVED = "no command with a key reached the server"
_NOTHING_ARRIVED_HINTS = (
    "connect a client without cluster mode to $VALKEY_URL, or pass your own variable with --url-env",
    "in pytest, use the fixture valkey_run_cluster: the others start their own clusters",
    "if you already use a cluster client, omit --cluster-compat to test on a real cluster",
)

_COUNT_WIDTH = 7
_INDENT = " " * (_COUNT_WIDTH + 2)
_MAX_KEY_CHARS = 64
_MIN_KEYS = 2
"""It takes two keys to show that they are in different slots."""


@dataclass(frozen=True, slots=True)
class _Detail:
    """How much of a report is shown. With `columns`, rows omit the keys that do not fit; without, nothing is cut."""

    rows_per_kind: int
    examples_per_row: int
    columns: int | None


def format_report(report: Report, style: Style, screen: os.terminal_size | None) -> list[str]:
    """Return the lines of a report. With `screen`, the rarer findings of each kind are omitted until it fits."""
    rows = len(report.findings)
    if screen is None:
        return list(_lines(report, style, _Detail(rows, MAX_EXAMPLES, None)))
    lines = list(_lines(report, style, _Detail(rows, MAX_EXAMPLES, screen.columns)))
    rows = min(rows, screen.lines)
    # The shell's prompt takes one line.
    while rows and _height(lines, screen.columns) >= screen.lines:
        lines = list(_lines(report, style, _Detail(rows, 1, screen.columns)))
        rows -= 1
    return lines


def _height(lines: Sequence[str], columns: int) -> int:
    return sum(max(1, ceil(len(click.unstyle(line)) / columns)) for line in lines)


def _lines(report: Report, style: Style, detail: _Detail) -> Iterator[str]:
    error = style.paint("error:", fg="red", bold=True)
    warning = style.paint("warning:", fg="yellow", bold=True)
    for kind, texts in _TEXTS.items():
        findings = [(subject, finding) for subject, finding in report.findings.items() if subject.kind == kind]
        if not findings:
            continue
        findings.sort(key=lambda item: (-item[1].count, item[0]))
        shown = findings[: detail.rows_per_kind]
        omitted = f" ({len(shown)} of {len(findings)}; -v shows all)" if len(shown) < len(findings) else ""
        yield f"{warning if kind in WARNING_KINDS else error} {texts.title}{omitted}"
        for subject, finding in shown:
            yield from _row(subject, finding, detail)
        yield f"   {style.paint('fix:', fg='cyan')}  {texts.fix}"
    for gap in sorted(report.gaps):
        yield f"{error} {gap}"
    if not report.keyed_commands and not report.gaps:
        yield f"{error} {_NOTHING_ARRIVED}"
        yield from (f"{style.paint('hint:', fg='cyan')} {hint}" for hint in _NOTHING_ARRIVED_HINTS)
    if report.is_complete and not report.errors:
        yield "Only the code that ran was checked."
    yield _summary(report)


def _row(subject: Subject, finding: Finding, detail: _Detail) -> Iterator[str]:
    """Yield the count, the command and its example keys. Those get their own lines after a script or a long command."""
    count = f"{finding.count:,}x"
    heading = f"{count:>{_COUNT_WIDTH}}  {_decode(subject.command)} {_decode(subject.script)}".rstrip()
    examples = list(finding.examples.values())[: detail.examples_per_row]
    if not examples:
        yield heading
        return
    first = _join_keys(f"{heading}  ", examples[0], detail.columns)
    if subject.script or len(first) > (detail.columns or len(first)):
        yield heading
        indent = f"{_INDENT}  "
    else:
        yield first
        indent = " " * (len(heading) + 2)
        del examples[0]
    for example in examples:
        yield _join_keys(indent, example, detail.columns)


def _join_keys(prefix: str, keys: Sequence[bytes], columns: int | None) -> str:
    texts = [_format_key(key) for key in keys]
    if columns is None:
        return prefix + "  ".join(texts)
    texts = [_shorten(text) for text in texts]
    while len(texts) > _MIN_KEYS and len(prefix + "  ".join(texts)) > columns:
        texts.pop()
    return prefix + "  ".join(texts)


def _format_key(key: bytes) -> str:
    text = _decode(key)
    return f'"{text}"' if not text or " " in text else text


def _decode(data: bytes) -> str:
    text = escape_control_chars(data.decode(errors="surrogateescape"))
    return text.replace("\n", r"\n").replace("\r", r"\r").replace("\t", r"\t")


def _shorten(text: str) -> str:
    return text if len(text) <= _MAX_KEY_CHARS else f"{text[:_MAX_KEY_CHARS]}..."


def _summary(report: Report) -> str:
    counts = f"{plural(report.errors, 'error')}, {plural(report.warnings, 'warning')}"
    commands = f"{report.keyed_commands:,} {'command' if report.keyed_commands == 1 else 'commands'} with keys"
    label = "Cluster check" if report.is_complete else "Incomplete cluster check"
    return f"{label}: {counts}; {commands} used {plural(len(report.slots), 'slot')}"
