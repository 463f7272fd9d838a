"""Moves slots by atomic slot migration, which Valkey 9.0 and newer support.

Each `CLUSTER MIGRATESLOTS` starts a job on the source. `CLUSTER GETSLOTMIGRATIONS` reports its progress.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

import anyio

from valkey_bootstrap.concurrency import run_on_all_nodes, run_per_node, run_shielded
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.planning.moves import SlotMove
from valkey_bootstrap.planning.slots import count, union
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import Reply, ServerError, Unreachable
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.migrations import Migration, find_new_job, migration_error, parse_migrations
from valkey_bootstrap.reconcile.rules.views import TIMEOUT_CODES, parse_nodes
from valkey_bootstrap.text import plural

POLL_SECONDS = 0.005
"""The initial interval for polling a job's progress; see `_next_interval`."""

MAX_POLL_SECONDS = 0.25

CANCEL_SECONDS = 5.0
"""Timeout for cancelling a job after this command was interrupted."""

OWNERSHIP_SECONDS = 15.0
"""Timeout for both the source and the target to report the new slot owner after a job has succeeded."""


class JobProgressCallback(Protocol):
    def __call__(self, slots: int, message: str, jobs: Sequence[Migration] = (), /) -> None:
        """Report the number of slots migrated since the last call, and a message about the running `jobs`."""


def _next_interval(interval: float) -> float:
    """Return the next poll interval. The backoff adds at most 5 % to the time until a job is seen to finish."""
    return min(MAX_POLL_SECONDS, interval * 1.05)


async def _query_with_retries(clients: Clients, node: str, command: Command, on_progress: JobProgressCallback) -> Reply:
    """Run a read-only command on a node, and retry while the node times out or is busy.

    The caller sets a deadline. `on_progress` is called with the reason for the delay.
    """
    while True:
        try:
            (reply,) = await clients.run(node, command)
            if not isinstance(reply, ServerError):
                return reply
            if not reply.text.startswith(("BUSY", "LOADING")):
                raise migration_error(f"{node} rejected `{' '.join(command)}`: {reply}", node, reply.text)
            on_progress(0, f"{node} responds with {reply}")
        except Unreachable as error:
            if error.code not in TIMEOUT_CODES:
                raise
            on_progress(0, error.message)
        await anyio.sleep(MAX_POLL_SECONDS)


async def _list_jobs(clients: Clients, node: str, on_progress: JobProgressCallback) -> tuple[Migration, ...]:
    """Return all jobs that a node lists, the newest first."""
    reply = await _query_with_retries(clients, node, ("CLUSTER", "GETSLOTMIGRATIONS"), on_progress)
    try:
        return parse_migrations(reply)
    except ValueError as error:
        raise migration_error(
            f"{node} sent an unreadable reply to `CLUSTER GETSLOTMIGRATIONS`: {error}", node, str(error)
        ) from error


async def wait_for_jobs(clients: Clients, ids: Mapping[str, str], on_progress: JobProgressCallback) -> bool:
    """Wait for the jobs on these nodes (name -> id), and return whether there were any. The caller sets a deadline."""
    waited = False
    interval = POLL_SECONDS
    formatter = JobFormatter()
    while True:
        jobs_by_node = await run_on_all_nodes(ids, lambda node: _list_jobs(clients, node, on_progress))
        running = [(node, job) for node, jobs in jobs_by_node.items() for job in jobs if not job.ended]
        if not running:
            return waited
        waited = True
        # The target and the replicas list a job too. Report them only if the source does not list it.
        shown = [(node, job) for node, job in running if job.source == ids[node]] or running
        on_progress(
            0, "; ".join(f"{node}: {formatter.describe(job)}" for node, job in shown), [job for _, job in shown]
        )
        await anyio.sleep(interval)
        interval = _next_interval(interval)


class _JobProgress(NamedTuple):
    """When a job was first seen in a state, and its lowest number of remaining bytes in that state."""

    since: float
    min_remaining: int


class JobFormatter:
    """Formats job status messages. A message changes only if the server shows that the job has made progress."""

    def __init__(self) -> None:
        self._seen: dict[tuple[str, str], _JobProgress] = {}  # by job name and state

    def describe(self, job: Migration) -> str:
        """Describe a job's state, with its lowest number of remaining bytes in that state.

        Client writes add to the remaining bytes, so the current number changes even while a job is stalled.

        A server does not report snapshot progress, but aborts the job if the target stops receiving. Until then the
        message shows the seconds since the snapshot began. The snapshot has to wait, possibly forever, while the server
        has another child process.
        """
        now = anyio.current_time()
        before = self._seen.get((job.name, job.state), _JobProgress(now, job.remaining))
        seen = _JobProgress(before.since, min(before.min_remaining, job.remaining))
        self._seen[job.name, job.state] = seen
        state = job.state.replace("-", " ").replace("_", " ")
        message = f"{plural(count(job.slots), 'slot')}, {state}"
        if job.state == "waiting-to-snapshot":
            message += ", while another child process is saving data"
        elif "snapshot" in job.state:
            seconds = now - seen.since
            if seconds > 1:
                message += f" for {seconds:.0f} s"
        elif seen.min_remaining:
            message += f", {seen.min_remaining:,} bytes to send"
        return message


@dataclass(slots=True)
class AtomicMigrator:
    """Migrates slots from one source by sequential jobs, because a source sends only one job's snapshot at a time."""

    clients: Clients
    ids: Mapping[str, str]
    """Node name -> node id."""
    on_progress: JobProgressCallback

    async def run(self, moves: Sequence[SlotMove]) -> None:
        """Run one job for each move.

        An error or a cancellation aborts the current job. The slots of earlier jobs stay on the target.
        """
        for number, move in enumerate(moves, 1):
            prefix = f"job {number} of {len(moves)}, " if len(moves) > 1 else ""
            try:
                await self._run_job(move, prefix)
            except BaseException:
                await run_shielded(partial(self._abort, move))
                raise

    async def _run_job(self, move: SlotMove, prefix: str) -> None:
        source = move.source
        target_id = self.ids[move.target]
        known = {job.name for job in await _list_jobs(self.clients, source, self.on_progress)}
        bounds = [str(bound) for pair in move.slots for bound in pair]
        command = ("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", *bounds, "NODE", target_id)
        # Even if the reply times out, the source's job list shows the new job.
        await self.clients.run_checked({source: [command]}, ignore_timeouts=True)
        interval = POLL_SECONDS
        formatter = JobFormatter()
        while True:
            job = find_new_job(await _list_jobs(self.clients, source, self.on_progress), known, target_id)
            if job is None or job.state == "success":
                # Servers remove old jobs from the list, so a missing job has ended. Whether its slots have arrived is
                # checked below.
                break
            if job.ended:
                reason = await self._failure_reason(job, move.target)
                raise migration_error(
                    f"{source} could not move {plural(move.count, 'slot')} to {move.target}: {reason}", source, reason
                )
            self.on_progress(0, f"{source} to {move.target}: {prefix}{formatter.describe(job)}", [job])
            await anyio.sleep(interval)
            interval = _next_interval(interval)
        await self._wait_for_new_owner(move)
        self.on_progress(move.count, "")

    async def _failure_reason(self, job: Migration, target: str) -> str:
        """Return why a job failed. Both servers list it, and the source often knows only that the target aborted."""
        with suppress(NodeFailed):
            for listed in await _list_jobs(self.clients, target, self.on_progress):
                if listed.name == job.name and listed.message:
                    return listed.message
        return job.message or job.state

    async def _wait_for_new_owner(self, move: SlotMove) -> None:
        """Wait until the source and the target both show the target as owner of the slots."""
        waiting = [move.target, move.source]
        with anyio.move_on_after(OWNERSHIP_SECONDS):
            while waiting:
                if await self._shows_new_owner(waiting[-1], move):
                    waiting.pop()
                else:
                    await anyio.sleep(POLL_SECONDS)
        if waiting:
            raise migration_error(
                f"{waiting[-1]} does not show {move.target} as the owner of the {plural(move.count, 'slot')} that"
                f" {move.source} has sent",
                waiting[-1],
                "shows a different owner",
            )

    async def _shows_new_owner(self, node: str, move: SlotMove) -> bool:
        reply = await _query_with_retries(self.clients, node, ("CLUSTER", "NODES"), self.on_progress)
        try:
            peer = parse_nodes(str(reply)).get(self.ids[move.target])
        except ValueError as error:
            raise migration_error(
                f"{node} sent an unreadable reply to `CLUSTER NODES`: {error}", node, str(error)
            ) from error
        return peer is not None and union((*peer.slots, *move.slots)) == union(peer.slots)

    async def _abort(self, move: SlotMove) -> None:
        """Cancel the current job unless it is about to succeed, and wait until it has ended on both servers.

        A server can only cancel all of its jobs together. This command runs one job at a time on each source.
        """
        with anyio.move_on_after(CANCEL_SECONDS):
            await run_per_node([move.source], partial(self._cancel, move))
            # The source tells the target that the job was cancelled.
            await run_per_node([move.source, move.target], partial(self._wait_until_ended, move))

    async def _cancel(self, move: SlotMove, node: str) -> None:
        # At the end of a job the source pauses writes, and the target takes ownership (`failover-paused`,
        # `failover-granted`). Cancelling at that point would let the source accept writes that are then lost.
        if not any(job.state.startswith("failover-") for job in await self._running_jobs(move, node)):
            # A server without a running job replies with an error, which does not matter.
            await self.clients.run(node, ("CLUSTER", "CANCELSLOTMIGRATIONS"))

    async def _wait_until_ended(self, move: SlotMove, node: str) -> None:
        while await self._running_jobs(move, node):
            await anyio.sleep(POLL_SECONDS)

    async def _running_jobs(self, move: SlotMove, node: str) -> list[Migration]:
        """Return the running jobs between the two nodes of a move, as one of them lists them."""
        pair = (self.ids[move.source], self.ids[move.target])
        jobs = await _list_jobs(self.clients, node, lambda *_: None)
        return [job for job in jobs if not job.ended and (job.source, job.target) == pair]
