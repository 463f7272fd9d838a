"""Checks whether the full sync of a disconnected replica is making progress, and explains why if it is not."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Literal, NamedTuple

from valkey_bootstrap.doctor.evidence import Evidence, Finding, NodeDetails, SyncObservation
from valkey_bootstrap.doctor.repair_actions import Configure, ManualAction, RepairAction, Turn, Wait
from valkey_bootstrap.doctor.rules.error_replies import REPAIR_DISK
from valkey_bootstrap.planning.server_versions import can_follow
from valkey_bootstrap.planning.settings import BUFFER_LIMITS, limits_by_class, plain_value
from valkey_bootstrap.planning.text import MEGABYTE, plural
from valkey_bootstrap.reconcile.rules.views import responding_servers

SyncProgress = Literal["advances", "repeats", "stands", "unknown"]

REPEATS = 2
"""The number of failed attempts after which the next one is expected to fail too."""

STANDING_SECONDS = 5
"""How long a full sync must run before a lack of progress counts. Servers update their progress once a second."""

STANDING_SECONDS_ON_DISK = 60
"""The same for a disk-based sync. Progress shows only every 1024 keys, which can take a long time."""

FILLING_SECONDS = 300
"""Past replica disconnections count only if the current write rate would fill the output buffer within this time."""

USUAL_DELAY = 5
LONGEST_DELAY = 30
"""Values of `repl-diskless-sync-delay`: how many seconds a primary waits for more replicas."""

USUAL_TIMEOUT = 60
"""The default of `repl-timeout`, in seconds."""

LINES_PER_ATTEMPT = 10
"""A replica retries every second and logs up to this many lines each time."""

_USUAL_BUFFER = 256 * MEGABYTE
_BUFFER_FACTOR = 4

_ATTEMPT = "Full resync from"
_SUCCESS = re.compile("sync: Finished with success|Successful partial resynchronization")
"""Logged by a replica when a full sync starts, and when it is in sync."""

_DROPPED = re.compile(r"flags=S\b.* omem=(?P<bytes>\d+) .*output buffer limits")
"""Logged by a primary when it disconnects a replica because of `client-output-buffer-limit`."""

_IN_FULL_SYNC = re.compile(",state=(?!online)")
"""Matches a primary's INFO line for a replica that is waiting for or receiving a full sync."""

_TIMED_OUT = re.compile("Disconnecting timedout replica|Timeout receiving bulk data|timeout: no data nor PING")
_CANNOT_STORE = re.compile("Opening the temp file|Write error or short write|Failed trying to rename the temp DB")
_CANNOT_SAVE = re.compile("Failed opening the temp RDB file|Write error (while )?saving DB|Error moving temp DB file")
_CANNOT_FORK = re.compile("Can't save in background: fork")
_OF_REPLICATION = re.compile("MASTER|PRIMARY|SYNC|[Rr]eplica|NOPERM|RDB")


class _Reason(NamedTuple):
    """Why a full sync fails, with the evidence and the repair."""

    text: str
    setting: str
    lines: tuple[str, ...]
    need: RepairAction


def progress(evidence: Evidence, replica: str) -> SyncProgress:
    """Classify the progress of a replica's full sync. The first matching case wins."""
    watch = evidence.copies[replica]

    # Case 1: it finished during the observation.
    if watch.last.replica.info.get("master_link_status") == "up":
        return "advances"

    # Case 2: it has failed several times.
    if _failed_attempts(evidence, replica) >= REPEATS:
        return "repeats"

    # Case 3: the primary has sent more of it, or the replica has loaded more.
    if _marks(watch.last.replica, watch.last.primary) > _marks(watch.first.replica, watch.first.primary):
        return "advances"

    # Case 4: the primary will not start it soon, or nothing has happened for a while.
    if _is_postponed(watch) or _is_overdue(watch):
        return "stands"
    return "unknown"


def is_certain(evidence: Evidence, replica: str) -> bool:
    """Return whether more samples would not change `sync_progress`. A sync that advances may still keep restarting."""
    watch = evidence.copies[replica]
    match progress(evidence, replica):
        case "advances":
            done = watch.last.replica.info.get("master_link_status") == "up"
            return done or _needless_copies(watch) < REPEATS or bool(evidence.log(replica))
        case "repeats":
            return True
        case "stands":
            return _is_postponed(watch)
        case "unknown":
            return False


def is_served(watch: SyncObservation) -> bool:
    """Return whether the primary is preparing or sending a full sync, or the replica is loading one."""
    states = " ".join(watch.last.primary.info.values())
    loading = watch.last.replica.number("loading") or watch.last.replica.number("async_loading")
    return bool(loading or _IN_FULL_SYNC.search(states))


def failing_copies(evidence: Evidence) -> Iterator[Finding]:
    for replica, watch in evidence.copies.items():
        match progress(evidence, replica):
            case "repeats":
                yield _finding(evidence, replica, "copy-repeats", f"begins to copy {watch.primary} again and again")
            case "stands":
                yield _finding(evidence, replica, "copy-stands", f"its copy of {watch.primary} does not advance")
            case "advances" | "unknown":
                pass


def _finding(evidence: Evidence, replica: str, cause: str, words: str) -> Finding:
    reason = next(_reasons(evidence, replica, repeats=cause == "copy-repeats"))
    if reason.text:
        words = f"{words}: {reason.text}"
    needs: tuple[RepairAction, ...] = (reason.need,)
    if isinstance(reason.need, Configure):
        needs += (Wait("wait until it has its copy"),)
    return Finding(replica, cause, words, setting=reason.setting, evidence=reason.lines, needs=needs)


def _marks(replica: NodeDetails, primary: NodeDetails) -> tuple[int, ...]:
    """Return counters that increase as a full sync advances, latest stage first."""
    return (
        replica.number("loading"),
        replica.number("loading") and replica.number("loading_loaded_bytes"),
        replica.number("master_sync_read_bytes"),
        primary.number("current_save_keys_processed"),
    )


def _is_postponed(watch: SyncObservation) -> bool:
    primary = watch.last.primary
    waits = primary.number("connected_slaves") and any("state=wait_bgsave" in text for text in primary.info.values())
    delay = int(primary.settings.get("repl-diskless-sync-delay", 0))
    return bool(waits) and not primary.number("rdb_bgsave_in_progress") and delay > LONGEST_DELAY


def _is_overdue(watch: SyncObservation) -> bool:
    """Return whether, at the first sample, the primary had been saving or the replica waiting for too long."""
    primary = watch.first.primary
    on_disk = primary.settings.get("repl-diskless-sync") == "no"
    usual = STANDING_SECONDS_ON_DISK if on_disk else STANDING_SECONDS
    writing = primary.number("rdb_current_bgsave_time_sec")
    waiting = watch.first.replica.number("master_sync_last_io_seconds_ago")
    return writing >= usual or waiting >= STANDING_SECONDS


def _needless_copies(watch: SyncObservation) -> int:
    """Return the number of full syncs that a primary has begun since startup, minus its number of replicas."""
    primary = watch.last.primary
    return primary.number("sync_full") - max(1, primary.number("connected_slaves"))


def _failed_attempts(evidence: Evidence, replica: str) -> int:
    """Return how many attempts are known to have failed: from the logs, or else from the primary's counters."""
    watch = evidence.copies[replica]
    first, last = watch.first.primary, watch.last.primary
    if evidence.log(replica) and evidence.log(watch.primary):
        if _logged(evidence, watch.primary, _DROPPED):
            # A replica may load the entire snapshot before it notices that it was disconnected.
            return len(_drops_at_present_limit(evidence, replica))
        since_success = _SUCCESS.split(evidence.log(replica))[-1]
        return since_success.count(_ATTEMPT) - 1
    # The counters cover the server's whole uptime. Use them only if the sync has just restarted or the cause persists.
    begun = last.number("sync_full") - first.number("sync_full")
    if begun >= REPEATS or (begun and watch.first.replica.number("master_sync_in_progress")):
        return _needless_copies(watch)
    if not _buffer_fills(watch):
        return 0
    return min(_needless_copies(watch), last.number("client_output_buffer_limit_disconnections"))


def _buffer_fills(watch: SyncObservation) -> bool:
    first, last = watch.first.primary, watch.last.primary
    written = last.number("master_repl_offset") - first.number("master_repl_offset")
    seconds = (last.number("server_time_usec") - first.number("server_time_usec")) / 1e6
    return any(0 < limit * seconds < written * FILLING_SECONDS for limit in _buffer_limits(last))


def _drops_at_present_limit(evidence: Evidence, replica: str) -> list[str]:
    """Return the primary's log lines about disconnected replicas, unless the buffer limit has since been raised."""
    primary = evidence.copies[replica].primary
    limits = _buffer_limits(evidence.copies[replica].last.primary)
    lowest = min(filter(None, limits), default=0)
    drops = map(_DROPPED.search, _logged(evidence, primary, _DROPPED))
    return [drop.string for drop in drops if drop and 0 < lowest <= int(drop["bytes"])]


def _buffer_limits(primary: NodeDetails) -> tuple[int, int]:
    """Return the hard and soft output buffer limits for replicas, in bytes. 0 means unlimited."""
    of_replicas = limits_by_class(primary.settings.get(BUFFER_LIMITS, "")).get("replica", "replica 0 0 0")
    _, hard, soft, _ = plain_value(of_replicas).split()
    return int(hard), int(soft)


def _reasons(evidence: Evidence, replica: str, *, repeats: bool) -> Iterator[_Reason]:
    """Yield the causes that the logs and settings of both nodes indicate, most certain first."""
    watch = evidence.copies[replica]
    primary = watch.primary
    shard = evidence.shard_of(primary)

    nodes = responding_servers(evidence.views)
    if replica in nodes and not can_follow(nodes[replica], nodes[primary]):
        upgrade = ManualAction(f"run it with {nodes[primary].server}, as its primary")
        yield _Reason("it cannot read the format", "version", last_lines(evidence, replica), upgrade)
    if _is_postponed(watch):
        key = "repl-diskless-sync-delay"
        text = f"{primary} waits {watch.last.primary.settings[key]} seconds for further replicas"
        yield _Reason(text, key, (), Configure("let it begin sooner", key, str(USUAL_DELAY), shard))
    if _drops_at_present_limit(evidence, replica):
        yield _buffer_too_small(evidence, replica)
    lines = _logged(evidence, replica, _CANNOT_STORE)
    if lines:
        need = Configure(f"{REPAIR_DISK}, or let it load copies at once", "repl-diskless-load", "swapdb", (replica,))
        yield _Reason("it cannot write the copy to its disk", "dir", lines[-1:], need)
    lines = _logged(evidence, primary, _CANNOT_SAVE)
    if lines and watch.last.primary.settings.get("repl-diskless-sync") == "no":
        need = Configure("let it send copies without a file", "repl-diskless-sync", "yes", shard)
        yield _Reason(f"{primary} cannot write the copy to its disk", "dir", lines[-1:], need)
    lines = _logged(evidence, primary, _CANNOT_FORK)
    if lines:
        by_hand = ManualAction(f"set `vm.overcommit_memory=1` on the machine of {primary}, or give that more memory")
        yield _Reason(f"{primary} cannot start the process that writes the copy", "", lines[-1:], by_hand)
    lines = (*_logged(evidence, primary, _TIMED_OUT)[-1:], *_logged(evidence, replica, _TIMED_OUT)[-1:])
    timeouts = [int(each.settings.get("repl-timeout", USUAL_TIMEOUT)) for each in watch.last]
    dropped = watch.last.primary.number("client_output_buffer_limit_disconnections") >= REPEATS
    if lines or (repeats and not dropped and min(timeouts) < USUAL_TIMEOUT):
        longer = max(USUAL_TIMEOUT, 2 * min(timeouts), *timeouts)
        need = Configure("allow more time", "repl-timeout", str(longer), shard)
        yield _Reason(f"one of them gives up after {plural(min(timeouts), 'second')}", "repl-timeout", lines, need)
    if repeats and not evidence.log(primary) and any(_buffer_limits(watch.last.primary)):
        # Nothing else is known, and this is the usual reason.
        yield _buffer_too_small(evidence, replica)
    # A primary kills the child process that writes the snapshot once no replica is waiting for it.
    anew = evidence.call("CLIENT KILL TYPE replica", nodes=[primary])
    words = f"let it begin anew: {anew}; if that does not help, see the logs of both nodes"
    yield _Reason("", "", last_lines(evidence, replica, primary), ManualAction(words, Turn.FIRST))


def _buffer_too_small(evidence: Evidence, replica: str) -> _Reason:
    watch = evidence.copies[replica]
    primary = watch.last.primary
    limit = min(filter(None, _buffer_limits(primary)))
    drops = _drops_at_present_limit(evidence, replica)
    if drops:
        seen = f"{watch.primary} has logged {plural(len(drops), 'time')} that it cut a replica off for this limit"
    else:
        seen = f"{watch.primary} has begun {primary.number('sync_full')} full copies since its start"
    # Set no soft limit, because a full sync can take arbitrarily long.
    hard, soft = _buffer_limits(primary)
    wanted = max(_USUAL_BUFFER, hard, _BUFFER_FACTOR * limit, _BUFFER_FACTOR * soft) // MEGABYTE
    words = f"allow {wanted} MB for these writes"
    need = Configure(words, BUFFER_LIMITS, f"replica {wanted}mb 0 0", evidence.shard_of(watch.primary))
    return _Reason("the writes that arrive meanwhile exceed its output buffer", BUFFER_LIMITS, (seen,), need)


def last_lines(evidence: Evidence, *nodes: str) -> tuple[str, ...]:
    """Return the last replication error in each node's log, prefixed with the node's name."""
    found = []
    for node in nodes:
        lines = _logged(evidence, node, _OF_REPLICATION)[-LINES_PER_ATTEMPT:]
        complaints = [line for line in lines if " # " in line]
        found += [f"{node}: {line}" for line in (complaints or lines)[-1:]]
    return tuple(found)


def _logged(evidence: Evidence, node: str, pattern: re.Pattern[str]) -> tuple[str, ...]:
    return tuple(line.strip() for line in evidence.log(node).splitlines() if pattern.search(line))
