"""Runs all benchmarks in docs/reference/benchmarks.md, and writes the results into that page.

The page defines the benchmarks: each block that begins with ``$ scripts/bench`` holds a command and its output.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from scripts._bench.failures import BenchmarkError
from scripts._bench.summary import summary_rows

PROJECT = Path(__file__).parents[2]
PAGE = PROJECT / "docs/reference/benchmarks.md"
BLOCK = re.compile(r"^```\n\$ scripts/bench (?P<arguments>[^\n]+)\n(?P<output>.*?)^```$", re.MULTILINE | re.DOTALL)
SUMMARY = re.compile(r"(?<=\| Task \| Median \|\n\|---\|---\|\n)(?:\|.*\n)*")


def with_new_results(page: str, measure: Callable[[str], str]) -> str:
    """Return the page, with each block's output replaced by what `measure` returns for the block's arguments."""

    def update_block(block: re.Match[str]) -> str:
        output = measure(block["arguments"]).strip("\n")
        return f"```\n$ scripts/bench {block['arguments']}\n{output}\n```"

    return BLOCK.sub(update_block, page)


def with_new_summary(page: str) -> str:
    """Return the page, with the table at its top derived from the blocks."""
    outputs = {block["arguments"]: block["output"] for block in BLOCK.finditer(page)}
    return SUMMARY.sub(summary_rows(outputs), page)


def run_page(log: Callable[[str], None]) -> None:
    """Run all measurements, and rewrite the page. After a failure it stays as it is, so that it never mixes runs.

    Raises:
        BenchmarkError: a measurement has failed.
    """

    def measure(arguments: str) -> str:
        log(f"$ scripts/bench {arguments}")
        command = [sys.executable, "-P", "-m", "scripts._bench", *shlex.split(arguments)]
        result = subprocess.run(command, cwd=PROJECT, stdout=subprocess.PIPE, text=True, check=False)
        log(result.stdout)
        if result.returncode:
            raise BenchmarkError(
                f"`scripts/bench {arguments}` has failed; the page was not changed", "see its error above"
            )
        return result.stdout

    # The results are written first, so that they are kept if a figure of the summary is missing.
    PAGE.write_text(with_new_results(PAGE.read_text(), measure))
    PAGE.write_text(with_new_summary(PAGE.read_text()))
