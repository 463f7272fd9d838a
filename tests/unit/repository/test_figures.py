"""The README's figures are those of the benchmark page, which one command rewrites."""

import re

from scripts._bench.page import PAGE, SUMMARY, with_new_results, with_new_summary
from tests.support.paths import PROJECT


def summary_of(page):
    return set(SUMMARY.search(page.read_text())[0].splitlines())


def test_the_summary_matches_the_measurements():
    page = PAGE.read_text()
    assert with_new_summary(SUMMARY.sub("", page)) == page


def test_the_readme_has_rows_of_the_summary():
    shown = summary_of(PROJECT / "README.md")
    assert shown
    assert shown <= summary_of(PAGE)


def test_the_readme_has_the_figures_for_reuse():
    summary = SUMMARY.search(PAGE.read_text())[0]
    new, reused = re.findall(r"(?:one test, on new containers|--valkey-reuse`) \| (.*) \|", summary)
    assert f"takes {reused} instead of {new}." in (PROJECT / "README.md").read_text()


def test_new_results_replace_only_the_output_of_measurements():
    page = "Text\n\n```\n$ scripts/bench cold --runs 5\n{}\n```\n\n```\nanother block\n```\n"
    rewritten = with_new_results(page.format("old\nlines"), lambda arguments: f"  \\1 of {arguments}\n\n")
    assert rewritten == page.format("  \\1 of cold --runs 5")
