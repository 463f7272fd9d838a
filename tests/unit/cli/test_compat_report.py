"""The report of `run --cluster-compat`, as text."""

import io
import os
from typing import get_args

from tests.support.paths import PROJECT
from valkey_bootstrap.cli.compat_report import format_report
from valkey_bootstrap.cli.style import Style
from valkey_bootstrap.operations.cluster_compat.report import Kind, Report, Subject

SCREEN = os.terminal_size((80, 24))


def lines_of(report, screen=SCREEN):
    return format_report(report, Style(io.StringIO()), screen)


def test_the_readme_shows_a_real_report():
    report = Report(keyed_commands=6, slots=set(range(6)))
    for user in (1, 2, 3):
        report.add(Subject("cross-slot", b"RENAME"), [b"user:%d:cart" % user, b"user:%d:order" % user])
    report.add(Subject("one-node", b"KEYS"), [b"user:*:order"])
    assert "\n".join(lines_of(report)) in (PROJECT / "README.md").read_text()


def test_every_kind_fits_one_screen_with_its_most_frequent_finding():
    report = Report(keyed_commands=1)
    for kind in get_args(Kind):
        for number in (*range(50), 7):
            report.add(Subject(kind, b"CMD%d" % number), [b"a", b"b"])
    lines = lines_of(report)
    assert len(lines) < SCREEN.lines
    assert max(map(len, lines)) <= SCREEN.columns
    assert sum("(1 of 50; -v shows all)" in line for line in lines) == lines.count("     2x  CMD7  a  b") == 7
    assert sum("CMD" in line for line in lines_of(report, None)) == 7 * 50


def test_a_script_has_its_examples_below_it_with_one_for_each_form_of_keys():
    report = Report(keyed_commands=1)
    for keys in ("job:1f queue", "job:2e queue", "job:3d log"):
        report.add(Subject("undeclared-key", b"EVAL", b"`return x`"), keys.encode().split())
    assert lines_of(report)[1:4] == ["     3x  EVAL `return x`", "           job:1f  queue", "           job:3d  log"]


def test_keys_cannot_control_the_terminal():
    report = Report(keyed_commands=1)
    report.add(Subject("cross-slot", b"MGET"), [b"\x1b[31m\xff\n", b"", "café x".encode()])
    assert lines_of(report)[1] == r'     1x  MGET  \x1b[31m\xff\n  ""  "café x"'
