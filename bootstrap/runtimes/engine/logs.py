"""Reads the container logs of nodes. All functions block."""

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
    """Return the log lines after a timestamp and the last line's timestamp, or None if there is no container.

    Timestamps are RFC 3339 strings. If `after` is "", return the whole log or its last `tail` lines.
    """
    with engine_errors(f"read the log of {node}"):
        found = find_container(api, name, node)
        if found is None:
            return None
        # The request uses whole seconds. Lines that were already read are filtered out below.
        since = None
        if last:
            since = int(datetime.fromisoformat(last).timestamp())
        # Read at least one line even if `tail` is 0: its timestamp marks where the next read starts.
        wanted: Literal["all"] | int = "all" if tail is None else max(tail, 1)
        content = read_log(api, found["Id"], timestamps=True, since=since, tail=wanted)
    if content is None:
        return None
    lines = [line.partition(" ") for line in content.decode(errors="replace").splitlines(keepends=True)]
    newest = max((moment for moment, _, _ in lines), default=last)
    if tail == 0:
        return "", newest
    return "".join(text for moment, _, text in lines if moment > last), newest
