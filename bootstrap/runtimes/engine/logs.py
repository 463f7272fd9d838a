"""Reads the container logs of nodes. All functions block."""

from __future__ import annotations

from datetime import datetime
from typing import Literal

from docker import APIClient

from valkey_bootstrap.runtimes.engine.inventory import find_container, read_log
from valkey_bootstrap.runtimes.engine.sdk_errors import engine_errors


def read_node_log(api: APIClient, name: str, node: str, tail: int | None) -> str:
    """Return the node's log, or only its last `tail` lines. Return "" if there is no container."""
    with engine_errors(f"read the log of {node}"):
        container = find_container(api, name, node)
        if container is None or tail == 0:
            return ""
        limit: Literal["all"] | int = "all" if tail is None else tail
        content = read_log(api, container["Id"], tail=limit)
    return (content or b"").decode(errors="replace")


def read_log_after(api: APIClient, name: str, node: str, after: str, tail: int | None) -> tuple[str, str] | None:
    """Return the log lines after a timestamp and the last line's timestamp, or None if there is no container.

    Timestamps are RFC 3339 strings. If `after` is "", return the whole log or its last `tail` lines.
    """
    with engine_errors(f"read the log of {node}"):
        container = find_container(api, name, node)
        if container is None:
            return None
        # The request uses whole seconds. Lines that were already read are filtered out below.
        since = None
        if after:
            since = int(datetime.fromisoformat(after).timestamp())
        # Read at least one line even if `tail` is 0: its timestamp marks where the next read starts.
        limit: Literal["all"] | int = "all" if tail is None else max(tail, 1)
        content = read_log(api, container["Id"], timestamps=True, since=since, tail=limit)
    if content is None:
        return None
    lines = [line.partition(" ") for line in content.decode(errors="replace").splitlines(keepends=True)]
    newest = max((timestamp for timestamp, _, _ in lines), default=after)
    if tail == 0:
        return "", newest
    return "".join(text for timestamp, _, text in lines if timestamp > after), newest
