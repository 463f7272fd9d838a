"""Adds warnings, the name of the configuration file, and the kept clusters to pytest's summary."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from typing import Any, TypedDict

import pytest

CONFIG_LABEL_KEY = pytest.StashKey[str]()
_NOTES_KEY = pytest.StashKey[list[str]]()
_WARNINGS_KEY = pytest.StashKey[list[str]]()
_KEPT_KEY = pytest.StashKey[dict[str, "KeptEntry"]]()


class KeptEntry(TypedDict, total=False):
    """What the summary says about a kept cluster. pytest-xdist can send only built-in types to its main process.

    Args:
        outcome: whether the cluster was reused, new or replaced. It is lost if its worker crashes.
        cli_command, state_root_flag: how to reach the cluster. They are set once it was released.
    """

    outcome: str
    cli_command: str
    state_root_flag: str


def warn(config: pytest.Config, message: str) -> None:
    """Queue a warning for the summary. pytest imports modules when it records one, which a test may have mocked."""
    config.stash.setdefault(_WARNINGS_KEY, []).append(message)


def flush_warnings(config: pytest.Config) -> None:
    """Pass the queued warnings to pytest. `warnings.warn` would raise if warnings are treated as errors."""
    queued = config.stash.get(_WARNINGS_KEY, [])
    config.stash[_WARNINGS_KEY] = []
    for message in queued:
        warning = warnings.WarningMessage(pytest.PytestWarning(message), pytest.PytestWarning, __file__, 0)
        details = {"warning_message": warning, "when": "runtest", "nodeid": "", "location": None}
        config.hook.pytest_warning_recorded.call_historic(kwargs=details)


def add_note(config: pytest.Config, line: str) -> None:
    """Queue a line for the summary. Equal lines are shown once."""
    notes = config.stash.setdefault(_NOTES_KEY, [])
    notes.append(line)
    getattr(config, "workeroutput", {})["valkey_notes"] = notes


def print_now(config: pytest.Config, line: str) -> None:
    """Show a line among pytest's progress dots. It goes to stderr, since a pytest-xdist worker has no stdout."""
    capture = config.pluginmanager.get_plugin("capturemanager")
    with capture.global_and_fixture_disabled() if capture else nullcontext():
        sys.stderr.write(f"\n{line}\n")
        sys.stderr.flush()


def get_kept_entry(config: pytest.Config, name: str) -> KeptEntry:
    """Return the summary's entry for a kept cluster, for the caller to fill in."""
    entries = config.stash.setdefault(_KEPT_KEY, {})
    getattr(config, "workeroutput", {})["valkey_kept"] = entries
    return entries.setdefault(name, {})


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Record which configuration file a pytest-xdist worker has used, its notes and its kept clusters."""
    output = getattr(node, "workeroutput", {})
    for line in output.get("valkey_notes", ()):
        add_note(node.config, line)
    for name, entry in output.get("valkey_kept", {}).items():
        # A slow worker may have reused the cluster that a quick one had released. The first outcome counts.
        known = get_kept_entry(node.config, name)
        known.update(entry | known)
    label = output.get("valkey_config")
    if label:
        node.config.stash[CONFIG_LABEL_KEY] = label


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name the configuration file, if a test has used one, and the kept clusters."""
    if CONFIG_LABEL_KEY in config.stash:
        terminalreporter.write_line(f"valkey_cluster: using {config.stash[CONFIG_LABEL_KEY]}")
    for line in list_summary_lines(config):
        terminalreporter.write_line(line)


def list_summary_lines(config: pytest.Config) -> list[str]:
    notes = sorted(set(config.stash.get(_NOTES_KEY, ())))
    return [*notes, *_describe_kept(config.stash.get(_KEPT_KEY, {}))]


def _describe_kept(entries: Mapping[str, KeptEntry]) -> Iterator[str]:
    names_by_flag: dict[str, list[str]] = {}
    for name, entry in sorted(entries.items()):
        line = entry.get("outcome", f'kept cluster "{name}"')
        if "cli_command" in entry:
            line += f"; look inside: {entry['cli_command']}"
            names_by_flag.setdefault(entry["state_root_flag"], []).append(name)
        yield line
    for flag, names in names_by_flag.items():
        yield f"kept servers keep running; delete them: valkey-bootstrap delete {' '.join(names)}{flag}"
