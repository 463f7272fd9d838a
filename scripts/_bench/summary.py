"""Derives the table at the top of the benchmark page from the measurements below it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

RANGE = re.compile(r"\([\d.]+-[\d.]+\)")


class Headline(NamedTuple):
    """A row of the summary, and where its figure comes from.

    Args:
        command: the start of a measurement's arguments. The first such measurement is used.
        row: the first words of a line in its output.
        column: the index among the numbers after these words, ignoring ranges.
    """

    title: str
    template: str
    command: str
    row: str
    column: int


HEADLINES = (
    Headline("Create a cluster of local processes", "{:.1f} s", "cold", "process", 3),
    Headline("Create a cluster in containers", "{:.1f} s", "cold", "docker", 3),
    Headline(
        "Create a Sentinel group that is ready to fail over", "{:.1f} s", "sentinel", "valkey-bootstrap create", 0
    ),
    Headline("Reset a cluster between tests", "{:.2f} s", "reset", "process", 0),
    Headline("Kill a primary, promote its replica, and heal", "{:.1f} s", "failover", "cluster: kill and heal", 1),
    Headline("Form 6 running servers, compared with `valkey-cli`", "{:.1f}x faster", "--nodes", "6", 6),
    Headline("Form 100 running servers, compared with `valkey-cli`", "{:.1f}x faster", "--nodes", "100", 6),
    Headline("Import a server, compared with `valkey-cli`", "{:.1f}x faster", "data", "a server with 300000 keys", 2),
    Headline("Back up, compared with `valkey-cli`", "{:.2f}x as fast", "data", "saving 300000 keys", 2),
    Headline(
        "Reshard on Valkey 9, compared with `valkey-cli`",
        "{:.1f}x slower",
        "reshard-command",
        "valkey-bootstrap reshard",
        1,
    ),
)


def summary_rows(outputs: Mapping[str, str]) -> str:
    """Return the table's rows, given the output of each measurement by its arguments."""
    return "".join(f"| {line.title} | {line.template.format(_figure(line, outputs))} |\n" for line in HEADLINES)


def _figure(headline: Headline, outputs: Mapping[str, str]) -> float:
    output = next(output for arguments, output in outputs.items() if arguments.startswith(headline.command))
    (cells,) = re.findall(rf"(?m)^ *{re.escape(headline.row)} (.*)", output)
    return float(RANGE.sub("", cells).split()[headline.column])
