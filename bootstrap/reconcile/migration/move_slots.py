"""Moves slots between primaries of a running cluster, and finishes moves that a killed command left incomplete.

The modules for key-by-key migration are imported lazily, because atomic slot migration does not need them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import anyio

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.errors import NodeFailed, NotConverged
from valkey_bootstrap.events import PhaseReporter
from valkey_bootstrap.planning.moves import SlotMove, split_move
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.planning.slots import SlotRange, common, count, expand
from valkey_bootstrap.reconcile.capabilities import nodes_with_atomic_migration, with_rdb_versions
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import Unreachable
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.keyspace_stats import fetch_keyspace_stats
from valkey_bootstrap.reconcile.migration.atomic import AtomicMigrator, wait_for_jobs
from valkey_bootstrap.reconcile.rules.batches import slots_per_job
from valkey_bootstrap.reconcile.rules.capacity import may_evict
from valkey_bootstrap.reconcile.rules.migrations import Migration, key_migration_conflict, modules_allow_jobs
from valkey_bootstrap.reconcile.rules.topology import exclude_nodes
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, View, Views, parse_info, responding_servers

REPAIR_ROUNDS = 5
"""The maximum number of rounds of finding and repairing open slots.

One repair may enable the next, once gossip has propagated it to the other nodes.
"""

ROUND_SECONDS = 0.3

RETRY_HINT = "run the same command again"


class MoveFailed(NodeFailed):
    """A slot move was not finished. The hint says how to finish it."""


async def move_slots(  # noqa: PLR0913 - the last five are optional
    deployment: Deployment,
    clients: Clients,
    moves: Sequence[SlotMove],
    phase: PhaseReporter,
    *,
    views: Views | None = None,
    max_slots: int | None = None,
    timeout: float = 60.0,
    retry_hint: str = RETRY_HINT,
    on_progress: Callable[[], None] = lambda: None,
) -> None:
    """Move slots, concurrently across sources and sequentially for each source.

    Migrated slots are never rolled back. On cancellation, atomic migrations cancel their current job, and key-by-key
    migrations get a few seconds to finish. Unfinished slots stay open, and usable by clients, until
    `finish_pending_moves` completes them.

    Args:
        moves: each source must own its slots.
        views: the result of a recent poll. If None, the nodes are polled.
        max_slots: the maximum number of slots in flight per source. If None, it depends on the source's data size.
        timeout: seconds without progress after which the moves are aborted.
        retry_hint: the phrase that tells the user how to resume.
        on_progress: called whenever slots or keys have moved.
    """
    views = views or await clients.poll_with_retries()
    with _track_progress(phase, timeout, retry_hint) as progress:
        progress.on_progress = on_progress
        nodes = _require_views(views, [name for move in moves for name in (move.source, move.target)])
        job_capable = await _job_capable_nodes(clients, nodes)

        evicting = await _evicting_targets(clients.only(job_capable), moves)
        by_key: list[SlotMove] = []

        async def move_by_jobs(source: str) -> None:
            for move in (move for move in moves if move.source == source):
                remaining = move.slots
                # Only jobs move the keys of other databases.
                only_first_database = nodes[source].keys.keys() <= {"db0"}
                if {source, move.target} <= job_capable and not (move.target in evicting and only_first_database):
                    remaining = await _move_by_jobs(clients, move, nodes, progress, max_slots)
                if remaining:
                    by_key.append(replace(move, slots=remaining))

        async def move_by_key(source: str) -> None:
            from valkey_bootstrap.reconcile.migration.endpoints import MigrationConnector
            from valkey_bootstrap.reconcile.migration.key_by_key import move_keys

            connector = MigrationConnector(deployment, responding_servers(views))
            for move in (move for move in by_key if move.source == source):
                on_keys = partial(progress.add_keys, source, move.target)
                await move_keys(
                    connector, source, move.target, sorted(expand(move.slots)), on_keys, max_slots=max_slots
                )

        # A server rejects jobs while it has open slots, and vice versa, so the two methods run in sequence.
        await run_concurrently(partial(move_by_jobs, source) for source in dict.fromkeys(move.source for move in moves))
        await run_concurrently(partial(move_by_key, source) for source in dict.fromkeys(move.source for move in by_key))


async def _evicting_targets(clients: Clients, moves: Sequence[SlotMove]) -> set[str]:
    """Return the targets that may have to evict keys, and therefore need key-by-key migration.

    A server cannot evict keys that a job is importing. It would evict all of its own keys instead, and then abort the
    job.
    """
    stats = await fetch_keyspace_stats(clients)
    targets = set()
    for target in {move.target for move in moves} & stats.keys():
        sources = {move.source for move in moves if move.target == target} & stats.keys()
        if may_evict(stats[target], [stats[name] for name in sources]):
            targets.add(target)
    return targets


async def _move_by_jobs(
    clients: Clients, move: SlotMove, nodes: Mapping[str, NodeView], progress: _MigrationProgress, max_slots: int | None
) -> tuple[SlotRange, ...]:
    """Move slots by atomic migration. Return the slots that remain to be moved key by key."""
    parts = split_move(move, max_slots or await _slots_in_job(clients, move, nodes[move.source]))
    ids = {name: view.id for name, view in nodes.items()}
    try:
        await AtomicMigrator(clients, ids, partial(progress.update, (move.source, move.target))).run(parts)
    except NodeFailed as error:
        # With I/O threads, jobs fail under heavy write load (valkey-io/valkey issue 4545). Other causes, such as a
        # missing permission, appear only in a log. Key-by-key migration either succeeds or reports the cause.
        if "Failed to process command" not in error.nodes.get(move.source, ""):
            raise
        source = _require_views(await clients.poll_with_retries(), [move.source])[move.source]
        return common(move.slots, source.slots)
    return ()


async def _slots_in_job(clients: Clients, move: SlotMove, source: NodeView) -> int:
    (reply,) = (await clients.run_checked({move.source: [("INFO", "memory")]}))[move.source]
    used_memory = parse_info(str(reply)).get("used_memory", "")
    # If the server does not report how much memory it uses, all slots go in one job.
    used_bytes = int(used_memory) if used_memory.isdecimal() else 0
    return slots_per_job(move.count, count(source.slots), used_bytes)


async def check_moves(clients: Clients, views: Views, moves: Sequence[SlotMove], cluster: Deployment) -> None:
    """Raise `Conflict` if keys could not be migrated with their slots. New servers may be missing from `views`."""
    if not moves:
        return
    nodes = await with_rdb_versions(responding_servers(views), clients)
    for move in moves:
        if move.source not in nodes:
            continue
        error = key_migration_conflict(move.source, move.target, nodes)
        if error is None:
            continue
        if error.code == "older-server":
            error.cli_hint = same_server_hint(cluster) or error.cli_hint
            raise error
        endpoints = {name: nodes[name] for name in (move.source, move.target) if name in nodes}
        if not endpoints.keys() <= await _job_capable_nodes(clients, endpoints):
            raise error


def same_server_hint(cluster: Deployment) -> str:
    """Return a hint on how to run the same server version on all nodes, or "" for external servers."""
    if cluster.runtime is None:
        return ""
    return f"first run the same server binary on all nodes: `valkey-bootstrap restart {cluster.name}`"


async def _job_capable_nodes(clients: Clients, nodes: Mapping[str, NodeView]) -> set[str]:
    """Return the nodes whose server and modules support atomic slot migration."""
    replies = await clients.run_checked(
        {name: [("INFO", "modules")] for name in await nodes_with_atomic_migration(nodes, clients)}
    )
    return {name for name, (info,) in replies.items() if modules_allow_jobs(str(info))}


def _require_views(views: Views, names: Collection[str]) -> dict[str, NodeView]:
    """Return the views of the named nodes. Raise `Unreachable` if one of them did not respond."""
    responding = responding_servers(views)
    absent = [name for name in names if name not in responding]
    missing = {name: _absence_reason(views.get(name)) for name in absent}
    if missing:
        node, reason = next(iter(missing.items()))
        raise Unreachable(f"{node} {reason}", nodes=missing)
    return {name: responding[name] for name in names}


def _absence_reason(view: View | None) -> str:
    if isinstance(view, PollFailure):
        return view.reason
    return "is not a cluster node"


async def finish_pending_moves(
    deployment: Deployment,
    clients: Clients,
    views: Views,
    phase: PhaseReporter,
    *,
    abandoned: Sequence[PlannedNode] = (),
    timeout: float = 60.0,
    retry_hint: str = RETRY_HINT,
) -> bool:
    """Finish slot moves that another command left incomplete. Return whether there were any.

    Wait for running jobs, then finish or close open slots. If a slot cannot be repaired without risking its keys,
    repair all others and raise `NodeFailed`.

    Args:
        abandoned: unresponsive nodes whose data the user agreed to lose. Their moves are resolved without them.
    """
    nodes = responding_servers(views)
    with_jobs = await nodes_with_atomic_migration(nodes, clients)
    job_capable = {name: view.id for name, view in nodes.items() if name in with_jobs}
    with _track_progress(phase, timeout, retry_hint) as progress:
        waited = await wait_for_jobs(clients, job_capable, partial(progress.update, ()))
        had_moves = waited
        progress.reports.clear()
        for attempt in range(REPAIR_ROUNDS):
            if waited or attempt > 0:
                views = await clients.poll()
            views = exclude_nodes(abandoned, views)
            if not any(view.open_slots for view in responding_servers(views).values()):
                break
            from valkey_bootstrap.reconcile.migration.repair_slots import repair_slots, stuck_error

            repaired, stuck = await repair_slots(deployment, clients, views, progress.add_keys)
            if stuck and attempt == REPAIR_ROUNDS - 1:
                unresponsive = [name for name in views if name not in responding_servers(views)]
                raise stuck_error(stuck, deployment.name, unresponsive, retry_hint)
            had_moves = had_moves or repaired
            await anyio.sleep(0 if attempt == 0 else ROUND_SECONDS)
    return had_moves


class _MoveStatus(NamedTuple):
    """The latest progress message of a move, and its running jobs."""

    text: str
    jobs: Sequence[Migration]


class _MigrationProgress:
    """Reports the progress of all moves as one phase, and cancels `scope` after `seconds` without progress."""

    def __init__(self, phase: PhaseReporter, seconds: float) -> None:
        self._phase = phase
        self._seconds = seconds
        self.scope = anyio.CancelScope(deadline=anyio.current_time() + seconds)
        self.reports: dict[tuple[str, ...], _MoveStatus] = {}  # by source and target
        self.on_progress: Callable[[], None] = lambda: None
        self._slots = 0
        self._keys: dict[tuple[str, str], int] = {}
        self._reported: set[tuple[int, str]] = set()

    @property
    def text(self) -> str:
        return "; ".join(report.text for report in self.reports.values() if report.text)

    @property
    def is_blocked_by_writes(self) -> bool:
        """Whether a source cannot pause its clients, because the target does not catch up with their writes."""
        return any(job.state == "waiting-to-pause" for report in self.reports.values() for job in report.jobs)

    def add_keys(self, source: str, target: str, slots: int, keys: int) -> None:
        """Report the slots and keys migrated since the last report."""
        total = self._keys.get((source, target), 0) + keys
        self._keys[source, target] = total
        self.update((source, target), slots, f"{source} to {target}: {total:,} keys")

    def update(self, pair: tuple[str, ...], slots: int, text: str, jobs: Sequence[Migration] = ()) -> None:
        self._slots += slots
        self.reports[pair] = _MoveStatus(text, jobs)
        # Reports from several nodes interleave, so comparing with the last one is not enough.
        if (self._slots, self.text) not in self._reported:
            self._reported.add((self._slots, self.text))
            self.scope.deadline = anyio.current_time() + self._seconds
            self.on_progress()
        self._phase.progress(self._slots, self.text)


@contextmanager
def _track_progress(phase: PhaseReporter, seconds: float, retry_hint: str) -> Iterator[_MigrationProgress]:
    """Raise `NotConverged` if the block makes no progress for `seconds`. Add a resume hint to its errors."""
    progress = _MigrationProgress(phase, seconds)
    resume_hint = f"{retry_hint}, which finishes the migration; run `valkey-bootstrap doctor` to see what is wrong"
    try:
        with progress.scope:
            yield progress
    except NodeFailed as error:
        if error.cli_hint and error.code != "migration-failed":
            raise
        hint = f"{error.cli_hint}; then {resume_hint}" if error.cli_hint else resume_hint
        raise MoveFailed(error.message, code=error.code, hint=hint, nodes=error.nodes) from error
    if progress.scope.cancelled_caught:
        message = f"no slot or key has moved for {seconds:g} s"
        if progress.text:
            message += f": {progress.text}"
        hint = f"reduce the write load and {retry_hint}" if progress.is_blocked_by_writes else resume_hint
        raise NotConverged(message, hint=hint)
