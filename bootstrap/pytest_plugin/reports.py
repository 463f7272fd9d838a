"""Formats the report of a failed test: this package's errors, its clusters, and their servers' warnings."""

from __future__ import annotations

import os
import re
import shlex
import sys
import time
from collections.abc import Collection, Iterator
from datetime import UTC, datetime
from types import TracebackType
from typing import TYPE_CHECKING

from valkey_bootstrap.errors import BootstrapError, SpecError
from valkey_bootstrap.pytest_plugin.options import SERVER_FIELDS
from valkey_bootstrap.python_hints import flags_to_arguments
from valkey_bootstrap.runtimes.owners import is_kept
from valkey_bootstrap.runtimes.state_root import resolve_state_root

if TYPE_CHECKING:
    from valkey_bootstrap.blocking import Cluster
    from valkey_bootstrap.planning.spec_fields import StateRoot

_HIDDEN_PACKAGES = {"valkey_bootstrap", "anyio", "asyncio", "concurrent", "contextlib", "threading"}

_SEARCHED_LINES = 2000
"""How much of each log is read. A crash report has several hundred lines."""

_WARNING = re.compile(r'^\d+:[A-Z] (?P<time>\d[^#*]*?) # |\blevel"?[=:]"?warning')
"""A line such as ``7:M 01 Jan 2026 12:00:00.000 # text``, or its equivalent in another `log-format`."""

_CRASH_SUMMARY = re.compile(r"BUG REPORT START(.*?)(?:\n------|\Z)", re.DOTALL)
"""The part of a crash report that names the cause. The stack trace follows it."""

_ROUTINE_MESSAGES = (
    # Advice about the host, at every start.
    "WARNING Memory overcommit", "WARNING overcommit_memory", "WARNING: The TCP backlog",
    "WARNING You have Transparent Huge Pages",
    # Sentinels log each step of a failover as a warning.
    "+monitor", "+set", "+new-epoch", "+try-failover", "+vote-for-leader", "+elected-leader", "+failover-state",
    "+selected-slave", "+promoted-slave", "+failover-end ", "+config-update-from", "+switch-master", "-sdown", "-odown",
    # Redis 7.0 does the same for a start and a role change. Later versions log notices.
    "oO0OoO0OoO0Oo", "Redis version=", "Configuration loaded", "Server initialized", "Cluster state changed: ok",
    "Configuration change detected", "Taking over the master", "New configEpoch", "Setting secondary replication ID",
    "Master replication ID changed", "Diskless rdb transfer, done", "Connection with master lost",
    "Connection with replica",
)  # fmt: skip


def format_error(error: BootstrapError, options: Collection[str] = ()) -> str:
    """Format a fixture's error. `options` are the fields that the plugin's options set."""
    nodes = "".join(f"\n\n{node}:\n{text}" for node, text in error.nodes.items())
    flags = set(SERVER_FIELDS)
    if isinstance(error, SpecError) and any(problem.conflicts_with for problem in error.problems):
        flags = {"runtime", *options}  # the other fields are arguments of a marker or a fixture
    # Translate the CLI flags in hints to plugin options. In pytest, `--timeout` belongs to pytest-timeout.
    hint = re.sub(rf"--({'|'.join(flags)})\b", r"--valkey-\1", error.cli_hint)
    hint = hint.replace("with --timeout", "with valkey_timeout in the ini file")
    text = f"{error.message} ({error.code}){nodes}"
    if hint:
        text += f"\n\nhint: {flags_to_arguments(hint)}"
    return text


def recommend_state_home(error: BootstrapError) -> None:
    """Replace ``--state-root`` in a hint. The plugin has no such option, and ignores its environment variable."""
    replacement = "state_root=" if sys.platform == "win32" else "the environment variable XDG_STATE_HOME"
    error.cli_hint = re.sub("--state-root( or VALKEY_BOOTSTRAP_STATE_ROOT)?", replacement, error.cli_hint)


def describe_access(name: str, state_root: StateRoot) -> str:
    """Say how to look inside the cluster of a failed test. The report may be read after the session."""
    when = "" if is_kept(name) else " at --pdb"
    return f"look inside{when}: {format_command(state_root, 'cli', '-c', name)}"


def format_command(state_root: StateRoot, *args: str) -> str:
    """Return a command that finds the clusters of this state directory."""
    return shlex.join(["valkey-bootstrap", *args]) + format_state_root(state_root)


def format_state_root(state_root: StateRoot) -> str:
    """Return ``--state-root`` with a leading space, or "" if a command does not need it."""
    root = resolve_state_root(state_root)
    # Unlike the plugin, a command reads this environment variable.
    if root == resolve_state_root(os.environ.get("VALKEY_BOOTSTRAP_STATE_ROOT") or None):
        return ""
    return f" --state-root {shlex.quote(str(root))}"


def hide_internal_frames(error: BaseException) -> bool:
    """Remove our frames from each `BootstrapError` in a chain, and from its causes. Return whether there is one."""
    found = False
    for link in _exception_chain(error):
        found = found or isinstance(link, BootstrapError)
        if found:
            link.__traceback__ = _without_internal_frames(link.__traceback__)
    return found


def _exception_chain(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _without_internal_frames(entry: TracebackType | None) -> TracebackType | None:
    if entry is None:
        return None
    rest = _without_internal_frames(entry.tb_next)
    package, _, _ = entry.tb_frame.f_globals.get("__name__", "").partition(".")
    if package in _HIDDEN_PACKAGES:
        return rest
    return TracebackType(rest, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)


def read_warnings(cluster: Cluster, *, since: float, in_containers: bool, limit: int) -> str:
    """Return up to `limit` warnings that each server has logged since a point in time."""
    # Containers log in UTC, and local processes in local time. Under freezegun, `datetime` has no local time zone.
    utc_offset = 0 if in_containers else time.localtime(since).tm_gmtoff
    start = datetime.fromtimestamp(since + utc_offset, UTC).replace(tzinfo=None)
    lines = []
    for node in cluster.nodes:
        try:
            warnings = select_warnings(cluster.logs(node.name, tail=_SEARCHED_LINES), start=start, limit=limit)
        except BootstrapError as error:
            warnings = [error.message]
        lines += [f"{node.name} | {line}" for line in warnings]
    return "\n".join(lines)


def select_warnings(log: str, *, start: datetime, limit: int) -> list[str]:
    """Return the cause of a crash, or else the last warnings."""
    crashes = "\n".join(_CRASH_SUMMARY.findall(log))
    return _warnings_since(crashes, start)[:limit] or _warnings_since(log, start)[-limit:]


def _warnings_since(log: str, start: datetime) -> list[str]:
    """Return the warnings that are not routine. A repeated one is returned once."""
    line_by_message: dict[str, str] = {}
    for line in log.splitlines():
        match = _WARNING.search(line)
        if match is None or line.startswith(_ROUTINE_MESSAGES, match.end()):
            continue
        if not _is_before(match["time"] or "", start):
            line_by_message.setdefault(line[match.end() :], line)
    return list(line_by_message.values())


def _is_before(timestamp: str, start: datetime) -> bool:
    try:
        return datetime.strptime(timestamp, "%d %b %Y %H:%M:%S.%f") < start  # noqa: DTZ007
    except ValueError:
        return False  # the server has another `log-timestamp-format`
