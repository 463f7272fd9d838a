"""Adds warnings, the name of the configuration file, and the kept clusters to pytest's summary."""

from __future__ import annotations

import warnings
from typing import Any

import pytest

CONFIG_LABEL_KEY = pytest.StashKey[str]()
_NOTES_KEY = pytest.StashKey[list[str]]()
_WARNINGS_KEY = pytest.StashKey[list[tuple[str, str]]]()


def warn(config: pytest.Config, message: str, test: str = "") -> None:
    """Queue a warning for the summary. pytest imports modules when it records one, which a test may have mocked."""
    config.stash.setdefault(_WARNINGS_KEY, []).append((message, test))


def flush_warnings(config: pytest.Config) -> None:
    """Pass the queued warnings to pytest. `warnings.warn` would raise if warnings are treated as errors."""
    queued = config.stash.get(_WARNINGS_KEY, [])
    config.stash[_WARNINGS_KEY] = []
    for message, test in queued:
        warning = warnings.WarningMessage(pytest.PytestWarning(message), pytest.PytestWarning, __file__, 0)
        details = {"warning_message": warning, "when": "runtest", "nodeid": test, "location": None}
        config.hook.pytest_warning_recorded.call_historic(kwargs=details)


def add_note(config: pytest.Config, line: str) -> None:
    """Queue a line for the summary. Equal lines are shown once."""
    notes = config.stash.setdefault(_NOTES_KEY, [])
    notes.append(line)
    getattr(config, "workeroutput", {})["valkey_notes"] = notes


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Record which configuration file a pytest-xdist worker has used, and its notes."""
    output = getattr(node, "workeroutput", {})
    for line in output.get("valkey_notes", ()):
        add_note(node.config, line)
    label = output.get("valkey_config")
    if label:
        node.config.stash[CONFIG_LABEL_KEY] = label


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name the configuration file, if a test has used one, and the kept clusters."""
    if CONFIG_LABEL_KEY in config.stash:
        terminalreporter.write_line(f"valkey_cluster: using {config.stash[CONFIG_LABEL_KEY]}")
    for line in sorted(set(config.stash.get(_NOTES_KEY, ()))):
        terminalreporter.write_line(line)
