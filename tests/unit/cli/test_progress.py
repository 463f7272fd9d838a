"""What is written while an operation runs."""

from __future__ import annotations

import pickle
from dataclasses import asdict, replace

import pytest

from valkey_bootstrap.cli.output import OutputOptions
from valkey_bootstrap.cli.progress import make_progress
from valkey_bootstrap.events import Event, Reporter
from valkey_bootstrap.reconcile.migration.atomic import JobFormatter
from valkey_bootstrap.reconcile.rules.migrations import Migration


def test_a_wait_for_the_same_reason_is_reported_repeatedly(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    now = 0.0
    monkeypatch.setattr("valkey_bootstrap.clock.monotonic", lambda: now)
    reporter = Reporter("shop", make_progress(OutputOptions(progress="plain", color="never")))
    with reporter.phase("agree", "Waiting", "Every node reports ok") as phase:
        while now < 22:
            phase.progress(0, "shop1 does not answer")
            now += 1
    *waiting, done = capsys.readouterr().err.splitlines()
    assert [line.strip(" •*-") for line in waiting] == ["Waiting: shop1 does not answer"] * 4
    assert "Every node reports ok" in done


def test_an_observer_can_copy_events_and_send_them_to_another_process() -> None:
    seen: list[Event] = []
    Reporter("shop", seen.append).warn("no replica")
    assert asdict(seen[0])["fields"] == {"message": "no replica"}
    assert pickle.loads(pickle.dumps(seen)) == seen


def test_the_message_about_a_slot_migration_changes_as_long_as_it_progresses(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr("anyio.current_time", lambda: now)
    job, texts = Migration("job", ((0, 9),), "source", "target", "snapshotting"), JobFormatter()
    assert texts.describe(job) == "10 slots, snapshotting"
    now = 61
    # Until the snapshot is complete, clients' writes add to what is left.
    assert texts.describe(replace(job, remaining=700)) == "10 slots, snapshotting for 61 s"
    pausing = replace(job, state="waiting-to-pause", remaining=500)
    assert texts.describe(pausing) == "10 slots, waiting to pause, 500 bytes to send"
    now = 99
    assert texts.describe(replace(pausing, remaining=800)) == "10 slots, waiting to pause, 500 bytes to send"
