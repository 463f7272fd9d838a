"""Names the clusters of ``--valkey-reuse``, and decides which clusters of earlier sessions are deleted.

A kept cluster is named ``kept-`` followed by a digest of its project, a digest of its options, and the first letter of
its runtime. Further copies for pytest-xdist workers also get a number.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

from valkey_bootstrap.runtimes.file_locks import resolve_state_root
from valkey_bootstrap.runtimes.owners import KEPT_PREFIX, is_kept, is_on_this_machine, is_stale
from valkey_bootstrap.runtimes.secret_files import has_container_secrets

if TYPE_CHECKING:
    from valkey_bootstrap.planning.spec import RuntimeKind, StateRoot
    from valkey_bootstrap.runtimes.base import Record

DIGEST_LENGTH = 5

SPARE_CLUSTERS = 2
"""How many idle clusters, with their copies, stay beside an additional one. A user may alternate between tests."""


def project_prefix(rootdir: Path) -> str:
    """Return how the names of a project's kept clusters begin."""
    return KEPT_PREFIX + sha256(os.fsencode(rootdir.resolve())).hexdigest()[:DIGEST_LENGTH]


@dataclass(frozen=True, slots=True)
class ReuseRequest:
    """A session's request for a kept cluster.

    Args:
        project: see `project_prefix`.
        key: a digest of everything that the fixture asked for.
        requester: the test that needs the cluster, or `valkey_cluster` if it has the project's configuration.
        copies: how many equal clusters the project may keep.
    """

    project: str
    key: str
    requester: str
    copies: int = 1

    @property
    def prefix(self) -> str:
        return self.project + self.key[:DIGEST_LENGTH]

    def names(self, runtime: str) -> list[str]:
        """Return the names of all copies. They end with a letter: node names get a hyphen after a trailing digit."""
        first = self.prefix + runtime[0]
        return [first, *(f"{first}-{number}x" for number in range(1, self.copies))]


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
    outdated = {_request_prefix(record) for record in idle if record.owner.get("requester") == request.requester}
    if outdated:
        return [record for record in idle if _request_prefix(record) in outdated]
    # Case 3: the project gets one more cluster, so only the most recently used ones stay.
    recent = dict.fromkeys(map(_request_prefix, sorted(idle, key=_last_used, reverse=True)))
    spare = list(recent)[:SPARE_CLUSTERS]
    return [record for record in idle if _request_prefix(record) not in spare]


def _request_prefix(record: Record) -> str:
    return record.name[: len(KEPT_PREFIX) + 2 * DIGEST_LENGTH]


def _last_used(record: Record) -> str:
    """Return when a session last adopted the cluster. The times are ISO 8601 in UTC, which sorts chronologically."""
    return str(record.owner.get("since", record.created_at))


def runtimes_with_kept_clusters(project: str, state_root: StateRoot) -> set[RuntimeKind]:
    """Return where a project has kept clusters, according to the state directory. The engine is not asked."""
    runtimes: set[RuntimeKind] = set()
    if has_container_secrets(state_root, f"{project}*"):
        runtimes.add("docker")
    with suppress(OSError):  # `create` reports it
        if any(resolve_state_root(state_root).glob(f"{project}*")):
            runtimes.add("process")
    return runtimes
