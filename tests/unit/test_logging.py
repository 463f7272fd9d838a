"""What the `valkey_bootstrap` logger receives."""

import io
import logging

import pytest

from valkey_bootstrap.cli.progress import log_events
from valkey_bootstrap.events import Reporter


@pytest.fixture(autouse=True)
def logger(monkeypatch, caplog):
    logger = logging.getLogger("valkey_bootstrap")
    monkeypatch.setattr(logger, "handlers", [])
    monkeypatch.setattr(logger, "propagate", True)
    caplog.set_level(logging.INFO, logger.name)
    return logger


def test_a_warning_is_logged_once_with_its_redacted_text(caplog):
    reporter = Reporter("shop")
    reporter.emit("note.made", message="a note")
    for _ in range(2):
        reporter.warnings_only().warn("redis://:secret@db is 100%s full")
    assert caplog.record_tuples == [("valkey_bootstrap", logging.WARNING, "redis://***@db is 100%s full")]


def test_with_debug_the_event_and_its_text_have_the_same_attributes(caplog, logger):
    caplog.set_level(logging.DEBUG, logger.name)
    Reporter("shop").warn("no replica")
    event, text = caplog.records
    assert caplog.messages == ["warning.raised", "no replica"]
    for record in (event, text):
        assert (record.cluster, record.at, record.event_fields) == ("shop", event.at, {"message": "no replica"})


def test_without_a_handler_nothing_is_printed(logger, capsys):
    logger.propagate = False
    Reporter("shop").warn("no replica")
    assert capsys.readouterr() == ("", "")


def test_the_command_line_logs_only_the_event():
    stream = io.StringIO()
    with log_events(stream):
        Reporter("shop").warn("no replica")
    [line] = stream.getvalue().splitlines()
    assert "warning.raised" in line


def test_the_command_line_logs_each_field_as_a_key_redacted_and_escaped():
    stream = io.StringIO()
    with log_events(stream):
        Reporter("shop").emit("phase.progressed", phase="meet", done=2, reason="redis://:secret@db\n\x1b[2J")
    [line] = stream.getvalue().splitlines()
    assert line.endswith(r"cluster='shop' done=2 phase='meet' reason='redis://***@db\n\\x1b[2J'")
