"""Decides which kept clusters are deleted."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from valkey_bootstrap.operations.reuse.request import ReuseRequest, request_prefix
from valkey_bootstrap.runtimes.owners import is_kept, is_on_this_machine, is_stale

if TYPE_CHECKING:
    from valkey_bootstrap.runtimes.base import Record

SPARE_CLUSTERS = 2
"""How many idle clusters, with their copies, stay beside an additional one. A user may alternate between tests."""


def is_abandoned(record: Record) -> bool:
    """Return whether a temporary cluster is an orphan, or a session in another container has had it for over a day."""
    return record.orphan or _is_stale(record)


def is_unwanted(record: Record, project: str, *, reuses: bool) -> bool:
    """Return whether a session deletes a kept cluster. `reuses` is whether that session has ``--valkey-reuse``."""
    # Case 1: a session is using it. In another container, that session may have been killed unnoticed.
    if not record.orphan:
        return _is_stale(record)
    # Case 2: it belongs to this project.
    if record.name.startswith(project):
        return not reuses
    # Case 3: it belongs to a project in another container, whose directory is not visible here.
    if not is_on_this_machine(record.owner):
        return _is_stale(record)
    # Case 4: it belongs to another project, which may have been deleted.
    return not os.path.lexists(record.working_directory)


def _is_stale(record: Record) -> bool:
    # Another machine may share this state directory, but its local processes can only be stopped there.
    return record.runtime == "docker" and is_stale(record.owner, _last_used(record))


def is_new_request(request: ReuseRequest, records: Sequence[Record]) -> bool:
    return not any(record.name.startswith(request.prefix) for record in records)


def choose_replaced(request: ReuseRequest, records: Sequence[Record], *, has_fixed_ports: bool) -> list[Record]:
    """Return the idle kept clusters that the cluster for a new request replaces."""
    idle = [
        record
        for record in records
        if record.orphan and is_kept(record.name) and record.name.startswith(request.project)
    ]
    # Case 1: they may hold the ports of the new cluster.
    if has_fixed_ports:
        return idle
    # Case 2: the same test or fixture used to ask for other options.
    outdated = {request_prefix(record.name) for record in idle if record.owner.get("requester") == request.requester}
    if outdated:
        return [record for record in idle if request_prefix(record.name) in outdated]
    # Case 3: the project gets one more cluster, so only the most recently used ones stay.
    recent = dict.fromkeys(request_prefix(record.name) for record in sorted(idle, key=_last_used, reverse=True))
    spare = list(recent)[:SPARE_CLUSTERS]
    return [record for record in idle if request_prefix(record.name) not in spare]


def _last_used(record: Record) -> str:
    """Return when a session last adopted the cluster. The times are ISO 8601 in UTC, which sorts chronologically."""
    return str(record.owner.get("since", record.created_at))
