"""The figures of the README and its picture are those of docs/benchmarks.md, which one command rewrites."""

import re

from scripts._bench.page import BLOCK, PAGE, with_new_results
from tests.support.paths import PROJECT

SPREAD = re.compile(r"([\d.]+) \(([\d.]+)-([\d.]+)\)")


def measured(command, runtime, column):
    """Return the median, minimum and maximum from the first table of a command."""
    block = next(block for block in BLOCK.finditer(PAGE.read_text()) if block["arguments"].startswith(command))
    header, *rows = block["output"].splitlines()
    columns = re.split(" {2,}", header)[1:]
    (row,) = [row for row in rows if row.startswith(runtime)]
    return [float(number) for number in SPREAD.findall(row)[columns.index(column)]]


def test_the_readme_has_the_measured_medians():
    table = (PROJECT / "README.md").read_text().partition("## Speed")[2]
    shown = [float(number) for number in re.findall(r"\| ([\d.]+) \|$", table, re.MULTILINE)]
    processes = measured("cold", "process", "exit")[0]
    containers = measured("cold", "docker", "exit")[0]
    reset = measured("reset", "process", "idle")[0]
    assert shown == [round(processes, 1), round(containers, 1), reset]


def test_the_picture_shows_a_usual_run():
    picture = (PROJECT / "docs" / "terminal.svg").read_text().replace("&#160;", " ")
    (seconds,) = re.findall(r"is ready \(([\d.]+)s\)", re.sub(r"<[^>]+>", "", picture))
    _, least, most = measured("cold", "process", "printed")
    assert round(least, 1) <= float(seconds) <= round(most, 1), "run scripts/picture on the machine of the benchmarks"


def test_new_results_replace_only_the_output_of_measurements():
    page = "Text\n\n```\n$ scripts/bench cold --runs 5\n{}\n```\n\n```\nanother block\n```\n"
    rewritten = with_new_results(page.format("old\nlines"), lambda arguments: f"  \\1 of {arguments}\n\n")
    assert rewritten == page.format("  \\1 of cold --runs 5")
