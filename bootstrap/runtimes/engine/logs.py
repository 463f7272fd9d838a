"""Reads the logs of nodes, which the engine keeps with their containers. The functions block."""

from __future__ import annotations

from datetime import datetime
from typing import Literal

from docker import APIClient

from valkey_bootstrap.runtimes.engine.failures import engine_errors
from valkey_bootstrap.runtimes.engine.inventory import find_container, read_log


def log_of(api: APIClient, name: str, node: str, tail: int | None) -> str:
    """Return the node's log, or only its last `tail` lines. Return "" if there is no container."""
    with engine_errors(f"read the log of {node}"):
        found = find_container(api, name, node)
        if found is None or tail == 0:
            return ""
        wanted: Literal["all"] | int = "all" if tail is None else tail
        text = read_log(api, found["Id"], tail=wanted)
    return (text or b"").decode(errors="replace")


def log_after(api: APIClient, name: str, node: str, last: str, tail: int | None) -> tuple[str, str] | None:
    """Return the log lines after a time, and the time of the last line. Return None if there is no container.

    Times are texts in the form of RFC 3339. "" returns the whole log, or its last `tail` lines.
    """
    with engine_errors(f"read the log of {node}"):
        found = find_container(api, name, node)
        if found is None:
            return None
        # The engine is asked for whole seconds. Lines that were read before are left out below.
        since = None
        if last:
            since = int(datetime.fromisoformat(last).timestamp())
        # At least one line is read, even if `tail` is 0: its time shows which lines are new later.
        wanted: Literal["all"] | int = "all" if tail is None else max(tail, 1)
        content = read_log(api, found["Id"], timestamps=True, since=since, tail=wanted)
    if content is None:
        return None
    lines = [line.partition(" ") for line in content.decode(errors="replace").splitlines(keepends=True)]
    newest = max((moment for moment, _, _ in lines), default=last)
    if tail == 0:
        return "", newest
    return "".join(text for moment, _, text in lines if moment > last), newest
