"""Which lines of a server's log the report of a failed test shows."""

import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from valkey_bootstrap.pytest_plugin.reports import read_warnings, select_warnings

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


@pytest.fixture
def time_zone(request):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", request.param)
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("time_zone", "in_containers", "hour"),
    [("JST-9", True, 12), ("EST+5", True, 12), ("JST-9", False, 21), ("EST+5", False, 7)],
    indirect=["time_zone"],
)
def test_containers_log_in_utc_and_processes_in_local_time(time_zone, in_containers, hour):
    old = f"7:M 01 Jan 2026 {hour:02}:29:00.000 # old"
    new = f"7:M 01 Jan 2026 {hour:02}:31:00.000 # new"
    cluster = SimpleNamespace(nodes=[SimpleNamespace(name="shop0")], logs=lambda *_, **__: f"{old}\n{new}")
    since = datetime(2026, 1, 1, 12, 30, tzinfo=UTC).timestamp()
    assert read_warnings(cluster, since=since, in_containers=in_containers, limit=8) == f"shop0 | {new}"
