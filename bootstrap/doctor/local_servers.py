"""Adds evidence about external servers that run on this machine: their logs, and whether they are frozen."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.doctor.evidence import EvidenceT, NodeDetails
from valkey_bootstrap.reconcile.rules.views import TIMEOUT_CODES, failed_polls
from valkey_bootstrap.runtimes.base import LOG_LINES
from valkey_bootstrap.runtimes.server_state import Server

_LOG_TAIL_BYTES = 200_000


async def with_local_evidence(evidence: EvidenceT) -> EvidenceT:
    if evidence.cluster:
        return evidence
    return await in_thread(_with_local_evidence, evidence)


def _with_local_evidence(evidence: EvidenceT) -> EvidenceT:
    ports = {name: addresses.control.port for name, addresses in evidence.nodes.items() if addresses.control.loopback}
    local = {name: port for name, port in ports.items() if name not in evidence.servers}
    logs = {name: _read_server_log(details) for name, details in evidence.details.items() if name in local}
    timed_out = {name for name, view in failed_polls(evidence.views).items() if view.code in TIMEOUT_CODES}
    frozen = _find_frozen_servers({name: port for name, port in local.items() if name in timed_out})
    return replace(evidence, logs=logs, servers={**evidence.servers, **frozen})


def _read_server_log(details: NodeDetails) -> str:
    """Return the last lines of a server's log, or "" if it cannot be read.

    The path comes from the server, which may be running elsewhere behind a tunnel. Only lines with its pid are used for
    that reason.
    """
    file = details.settings.get("logfile", "")
    if not file:
        return ""
    pid_prefix = f"{details.info_int('process_id')}:"
    lines = _read_tail(Path(details.settings.get("dir", ""), file)).splitlines()
    return "\n".join([line for line in lines if line.startswith(pid_prefix)][-LOG_LINES:])


def _read_tail(path: Path) -> str:
    with suppress(OSError, ValueError):
        status = path.stat()
        if stat.S_ISREG(status.st_mode):
            with path.open("rb") as file:
                file.seek(max(0, status.st_size - _LOG_TAIL_BYTES), os.SEEK_SET)
                return file.read(_LOG_TAIL_BYTES).decode(errors="replace")
    return ""


def _find_frozen_servers(ports: Mapping[str, int]) -> dict[str, Server]:
    """Return the nodes on these ports whose processes were suspended by a signal."""
    if not ports:
        return {}
    from valkey_bootstrap.runtimes.local_ports import frozen_listeners

    pids = frozen_listeners()
    return {name: Server("paused", f"pid {pids[port]}", pid=pids[port]) for name, port in ports.items() if port in pids}
