"""Adds warnings, the name of the configuration file, and the kept clusters to pytest's summary."""

from __future__ import annotations

import warnings
from typing import Any

import pytest

CONFIG_LABEL_KEY = pytest.StashKey[str]()
_KEPT_KEY = pytest.StashKey[dict[str, str]]()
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


def note_kept_cluster(config: pytest.Config, name: str, command: str) -> None:
    """Name a cluster in the summary, with the command to look inside."""
    kept = config.stash.setdefault(_KEPT_KEY, {})
    kept[name] = command
    getattr(config, "workeroutput", {})["valkey_kept"] = kept


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Record which configuration file a pytest-xdist worker has used, and which clusters it has kept."""
    output = getattr(node, "workeroutput", {})
    for name, command in output.get("valkey_kept", {}).items():
        note_kept_cluster(node.config, name, command)
    label = output.get("valkey_config")
    if label:
        node.config.stash[CONFIG_LABEL_KEY] = label


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name the configuration file, if a test has used one, and the kept clusters."""
    if CONFIG_LABEL_KEY in config.stash:
        terminalreporter.write_line(f"valkey_cluster: using {config.stash[CONFIG_LABEL_KEY]}")
    for command in sorted(config.stash.get(_KEPT_KEY, {}).values()):
        terminalreporter.write_line(f"kept for reuse; look inside: {command}")
