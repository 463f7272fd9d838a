"""Which lines of a server's log the report of a failed test shows."""

from datetime import datetime

from valkey_bootstrap.pytest_plugin.reports import select_warnings

LOG = """\
=== VALKEY BUG REPORT START: Cut & paste starting from here ===
6:M 01 Jan 2026 11:00:00.000 # valkey 9.1.0 crashed by signal: 11, si_code: 2
------ STACK TRACE ------
7:M 01 Jan 2026 12:00:01.000 # WARNING Memory overcommit must be enabled!
7:M 01 Jan 2026 12:00:01.000 * a notice with # in it
7:M 01 Jan 2026 12:00:01.000 # first
7:M 01 Jan 2026 12:00:02.000 # first
8:X 01 Jan 2026 12:00:01.000 # +new-epoch 2
7:M 2026-01-01T12:00:01.000+00:00 # second
pid=7 role=primary level=warning message=third
"""


def last_words(start, limit=8):
    return [line.split()[-1] for line in select_warnings(LOG, start=datetime.fromisoformat(start), limit=limit)]


def test_only_new_warnings_that_are_not_routine_are_shown():
    assert last_words("2026-01-01 12:00") == ["first", "second", "message=third"]
    assert last_words("2026-01-01 12:00", limit=1) == ["message=third"]


def test_the_cause_of_a_crash_takes_precedence():
    assert last_words("2026-01-01 10:00") == ["2"]
