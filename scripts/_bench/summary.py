"""Derives the table at the top of the benchmark page from the measurements below it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

RANGE = re.compile(r"\([\d.]+-[\d.]+\)")
SPEEDUP = "{:.2g}x as fast as `valkey-cli`"


class Headline(NamedTuple):
    """A row of the summary, and where its figure comes from.

    Args:
        command: the start of a measurement's arguments. The first such measurement is used.
        row: the first words of a line in its output.
        column: the index among the numbers after these words, ignoring ranges.
        inverse: whether the summary shows the reciprocal of that number.
    """

    title: str
    template: str
    command: str
    row: str
    column: int
    inverse: bool = False


HEADLINES = (
    Headline("Create a cluster of local processes", "{:.1f} s", "cold", "process", 3),
    Headline("Create a cluster in containers", "{:.1f} s", "cold", "docker", 3),
    Headline(
        "Create a Sentinel group that is ready to fail over", "{:.1f} s", "sentinel", "valkey-bootstrap create", 0
    ),
    Headline("Run pytest with one test, on new containers", "{:.1f} s", "rerun", "pytest docker   new", 0),
    Headline("The same with `--valkey-reuse`", "{:.1f} s", "rerun", "pytest docker   reused", 0),
    Headline("`run -- true`, on new containers", "{:.1f} s", "rerun", "run    docker   new", 0),
    Headline("The same with `--reuse`", "{:.1f} s", "rerun", "run    docker   reused", 0),
    Headline("Per test: reset a cluster, and open a client", "{:.0f} ms", "per-test", "process  cluster", 0),
    Headline("Per test, in containers", "{:.0f} ms", "per-test", "docker   cluster", 0),
    Headline("Per test, with a standalone server", "{:.0f} ms", "per-test", "process  standalone", 0),
    Headline("Per test in Go or Node.js: a reset through `batch`", "{:.0f} ms", "per-test", "process      1  batch", 0),
    Headline("A whole failover test: write, kill, read and heal", "{:.1f} s", "failover", "process  cluster", 3),
    Headline("A whole failover test, in containers", "{:.1f} s", "failover", "docker   cluster", 3),
    Headline("Start and form 6 containers, until ready", SPEEDUP, "cold", "containers and valkey-cli", 2),
    Headline("Form 6 running servers, until ready", SPEEDUP, "--nodes", "6", 6),
    Headline("Form 100 running servers, until ready", SPEEDUP, "--nodes", "100", 6),
    Headline("Import a server", SPEEDUP, "data", "a server with 300000 keys", 2),
    Headline("Back up", SPEEDUP, "data", "a backup of 300000 keys", 2),
    Headline(
        "Reshard on Valkey 9, the whole command",
        SPEEDUP,
        "reshard-command",
        "valkey-bootstrap reshard",
        1,
        inverse=True,
    ),
)


def summary_rows(outputs: Mapping[str, str]) -> str:
    """Return the table's rows, given the output of each measurement by its arguments."""
    return "".join(f"| {line.title} | {line.template.format(_figure(line, outputs))} |\n" for line in HEADLINES)


def _figure(headline: Headline, outputs: Mapping[str, str]) -> float:
    output = next(output for arguments, output in outputs.items() if arguments.startswith(headline.command))
    (cells,) = re.findall(rf"(?m)^ *{re.escape(headline.row)} (.*)", output)
    figure = float(RANGE.sub("", cells).split()[headline.column])
    return 1 / figure if headline.inverse else figure
