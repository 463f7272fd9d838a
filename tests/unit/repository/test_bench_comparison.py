"""`scripts/bench --against` measures the package of a commit and that of the working tree in turns."""

import shutil
import subprocess
import sys

import pytest
from click.testing import CliRunner

from scripts._bench.__main__ import bench
from scripts._bench.comparison import Pair, format_comparison, measure_in_turns, run_comparison
from scripts._bench.failures import BenchmarkError

BENCHMARK = """
import pathlib, signal, subprocess, sys
import valkey_bootstrap
from scripts._bench import turns

signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
turns.report_package()
try:
    child = [sys.executable, "-c", "import valkey_bootstrap; print(valkey_bootstrap.COST)"]
    turns.record("command", seconds=float(subprocess.check_output(child, cwd=sys.argv[1])))
    turns.record("API", seconds=1 / valkey_bootstrap.COST)
finally:
    pathlib.Path(sys.argv[1], f"cleaned-{valkey_bootstrap.COST}").touch()
"""


@pytest.fixture
def project(tmp_path):
    """A repository whose package has the cost 0 in HEAD~, 2 in HEAD, and 4 in the working tree."""
    if shutil.which("git") is None:
        pytest.skip("needs git")
    (tmp_path / "bootstrap").mkdir()
    (tmp_path / "valkey_bootstrap").symlink_to("bootstrap")
    git = ["git", "-C", tmp_path, "-c", "user.name=Test", "-c", "user.email=test@example.com"]
    subprocess.run([*git, "init", "--quiet"], check=True)
    for cost in (0, 2):
        (tmp_path / "bootstrap/__init__.py").write_text(f"COST = {cost}")
        subprocess.run([*git, "add", "."], check=True)
        subprocess.run([*git, "commit", "--quiet", "--message", "Change the cost"], check=True)
    (tmp_path / "bootstrap/__init__.py").write_text("COST = 4")
    return tmp_path


def compare(project, revision, *, flag="-P"):
    return run_comparison([sys.executable, flag, "-c", BENCHMARK, str(project)], project, revision)


def side(*turns):
    remaining = iter(turns)
    return lambda: next(remaining, None)


def test_each_side_imports_its_own_package_in_process_and_in_commands(project):
    _, *rows = compare(project, "HEAD")
    assert [row.split() for row in rows] == [
        ["command:", "seconds", "4.000", "2.000", "2.00", "(2.00-2.00)"],
        ["API:", "seconds", "0.250", "0.500", "0.50", "(0.50-0.50)"],
    ]


def test_a_worker_that_imports_another_package_is_refused(project):
    with pytest.raises(BenchmarkError, match="instead of the package of the working tree"):
        compare(project, "HEAD", flag="-I")


def test_a_failure_names_its_side_and_both_sides_clean_up(project):
    with pytest.raises(BenchmarkError, match="failed with the package of commit"):
        compare(project, "HEAD~")
    assert {file.name for file in project.glob("cleaned-*")} == {"cleaned-0", "cleaned-4"}


@pytest.mark.parametrize("revision", ["nowhere", "", "--all", "HEAD:bootstrap"])
def test_an_unknown_commit_is_refused(project, revision):
    with pytest.raises(BenchmarkError, match=f"unknown commit `{revision}`"):
        compare(project, revision)


def test_each_side_measures_each_figure_first_in_half_of_the_rounds():
    clock = iter(range(100))
    this_rows, other_rows = iter("ab" * 4), iter("ab" * 4)

    def measure(rows):
        row = next(rows, None)
        return {row: next(clock)} if row else None

    pairs = measure_in_turns(lambda: measure(this_rows), lambda: measure(other_rows))
    for row in "ab":
        assert sorted(pair.this - pair.other for pair in pairs[row]) == [-1, -1, 1, 1]


@pytest.mark.parametrize(
    ("these", "others", "message"),
    [([], [], "nothing"), ([{"a": 1}], [], "not make the same"), ([{"a": 1}], [{"b": 1}], "not make the same")],
)
def test_sides_without_common_figures_are_refused(these, others, message):
    with pytest.raises(BenchmarkError, match=message):
        measure_in_turns(side(*these), side(*others))


def test_ratios_are_taken_within_pairs():
    pairs = {"create: seconds": [Pair(1, 2), Pair(3, 1), Pair(8, 4)], "create: MB": [Pair(1, 0)]}
    assert format_comparison(pairs, "0123abcd") == [
        "medians              this  0123abcd  this/0123abcd",
        "create: seconds     3.000     2.000  2.00 (0.50-3.00)",
        "create: MB          1.000     0.000  -",
    ]


@pytest.mark.parametrize("case", sorted(bench.commands))
def test_a_case_compares_commits_or_says_why_not(case, monkeypatch):
    monkeypatch.setattr("scripts._bench.__main__.run_comparison", lambda command, project, commit: [commit])
    arguments = [case, __file__] if case == "draw" else [case]
    for line in ([*arguments, "--against", "main"], ["--against", "main", *arguments]):
        result = CliRunner().invoke(bench, line)
        if case in ("cancel", "churn", "draw", "image", "machine", "page"):
            assert str(result.exception).startswith(f"`{case}` cannot compare commits: ")
        else:
            assert result.output == "main\n"


def test_a_comparison_writes_no_result_file(tmp_path):
    result = CliRunner().invoke(bench, ["--against", "HEAD", "--json", str(tmp_path / "results.json")])
    assert "cannot hold a comparison" in str(result.exception)
