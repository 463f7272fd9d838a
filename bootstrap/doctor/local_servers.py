"""Adds evidence about external servers that run on this machine: their logs, and whether they are frozen."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.doctor.evidence import AnyEvidence, NodeDetails
from valkey_bootstrap.reconcile.rules.views import LATE, PollFailure
from valkey_bootstrap.runtimes.base import LOG_LINES
from valkey_bootstrap.runtimes.servers import Server

_LOG_BYTES = 200_000


async def with_local_facts(evidence: AnyEvidence) -> AnyEvidence:
    if evidence.cluster:
        return evidence
    return await in_thread(_with_local_facts, evidence)


def _with_local_facts(evidence: AnyEvidence) -> AnyEvidence:
    ports = {name: where.control.port for name, where in evidence.nodes.items() if where.control.loopback}
    local = {name: port for name, port in ports.items() if name not in evidence.servers}
    logs = {name: _own_log(details) for name, details in evidence.details.items() if name in local}
    late = {name for name, view in evidence.views.items() if isinstance(view, PollFailure) and view.code in LATE}
    frozen = _frozen({name: port for name, port in local.items() if name in late})
    return replace(evidence, logs=logs, servers={**evidence.servers, **frozen})


def _own_log(details: NodeDetails) -> str:
    """Return the last lines of a server's log, or "" if it cannot be read.

    The path comes from the server, which may be running elsewhere behind a tunnel. Only lines with its pid are used for
    that reason.
    """
    file = details.settings.get("logfile", "")
    if not file:
        return ""
    own = f"{details.number('process_id')}:"
    lines = _end_of(Path(details.settings.get("dir", ""), file)).splitlines()
    return "\n".join([line for line in lines if line.startswith(own)][-LOG_LINES:])


def _end_of(path: Path) -> str:
    with suppress(OSError, ValueError):
        status = path.stat()
        if stat.S_ISREG(status.st_mode):
            with path.open("rb") as file:
                file.seek(max(0, status.st_size - _LOG_BYTES), os.SEEK_SET)
                return file.read(_LOG_BYTES).decode(errors="replace")
    return ""


def _frozen(ports: Mapping[str, int]) -> dict[str, Server]:
    """Return the nodes on these ports whose processes were suspended by a signal."""
    if not ports:
        return {}
    from valkey_bootstrap.runtimes.listening import frozen_listeners

    pids = frozen_listeners()
    return {name: Server("paused", f"pid {pids[port]}", pid=pids[port]) for name, port in ports.items() if port in pids}
