"""Overrides server settings to speed up cluster formation, and restores and verifies them afterwards.

With default settings a server announces its slots to one random node per second, and a replica starts to sync after
five seconds. Lowering the values for a second or two removes these delays (`clusterCron`, `replicationCron`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import anyio

from valkey_bootstrap.concurrency import in_thread, run_concurrently, run_per_node, run_shielded
from valkey_bootstrap.errors import BootstrapError, Conflict, NodeFailed, RuntimeUnavailable
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.server_versions import moves_ranges
from valkey_bootstrap.planning.settings import as_servers_read
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients, error_text, several_failed
from valkey_bootstrap.reconcile.journal import Journal, JournalEntry, Values, left_by, read_entries
from valkey_bootstrap.reconcile.nodes import Reply, ServerError, Unreachable
from valkey_bootstrap.reconcile.rules.convergence import HealthReport
from valkey_bootstrap.reconcile.rules.ping_interval import (
    BRISK,
    CALM,
    MOVING_TIMEOUT,
    SLOW_SECONDS,
    TIMEOUTS,
    GossipTiming,
    left_by_command,
    left_open,
    pace_for,
    ready_to_settle,
    speakers,
    speakers_at_once,
    strained,
)
from valkey_bootstrap.reconcile.rules.views import LATE, Views, parse_info, responding_servers

RESTORE_SECONDS = 10.0

RESTORE_PAUSE_SECONDS = 0.1
"""The interval between attempts to restore the settings of a busy node."""

ROUND_TRIPS_IN_TIMEOUT = 10
"""The minimum for a lowered node timeout, as a multiple of the poll round trip."""

SPEAK_SECONDS = 0.15
"""How long a node keeps the low ping interval. Its ping timer fires every 0.1 s (`clusterCron`)."""

NODE_TIMEOUT = "cluster-node-timeout"
PING_INTERVAL = "cluster-ping-interval"

_UNKNOWN_SETTING = "Unknown option"
"""The error from a server that is older than planned and lacks a setting. It keeps its normal timing."""

DEFAULTS: Mapping[str, str] = {
    # The values of settings that a server's configuration does not mention. A ping interval of 0 means half the node
    # timeout.
    NODE_TIMEOUT: "15000",
    PING_INTERVAL: "0",
    "repl-diskless-sync-delay": "5",
    "repl-diskless-load": "disabled",
}


def while_forming(pace: GossipTiming) -> Mapping[str, str]:
    """Return the settings for servers that form a cluster."""
    return {
        NODE_TIMEOUT: str(pace.timeout),
        PING_INTERVAL: str(pace.ping),
        # Otherwise a primary waits for more replicas before it sends its data.
        "repl-diskless-sync-delay": "0",
        # Otherwise a replica of Valkey 9 writes the data to disk, and reads it up to a second later.
        "repl-diskless-load": "on-empty-db",
    }


def in_use(pace: GossipTiming) -> Mapping[str, str]:
    """Return the settings for a cluster that serves clients during a change.

    Nodes ping more often. The node timeout is unchanged, so that no node is flagged as failing any sooner.
    """
    return {PING_INTERVAL: str(pace.ping), "repl-diskless-sync-delay": "0"}


OverrideFactory = Callable[[GossipTiming], Mapping[str, str]]
"""Returns the settings for a config override: `formation_settings` or `live_change_settings`."""


@dataclass(frozen=True, slots=True)
class ConfigOverride:
    """A temporary change of server settings.

    `originals` alone determines which settings of a node are touched, and all of them are restored at the end. Those
    not in `temporary` are restored at the start, which undoes what an interrupted command left behind.
    """

    temporary: Mapping[str, str]
    originals: dict[str, dict[str, str]]  # by node
    pace: GossipTiming  # the initial timing
    journal: Journal | None = None  # None if the configuration of the servers is known

    def changes(self, name: str, key: str) -> bool:
        # Leaving nodes are polled, too, but have no originals: they keep their settings.
        return key in self.temporary and key in self.originals.get(name, ())


def own_window(plan: Plan, opening: OverrideFactory = while_forming) -> ConfigOverride:
    """Return the config override for managed servers. The original values come from the plan."""
    pings = plan.server.has(PING_INTERVAL)
    pace = pace_for(len(plan.nodes), pings=pings, containers=plan.network is not None)
    keys = [key for key in DEFAULTS if plan.server.has(key)]
    # Servers accept `No`, and report `no`.
    originals = {node.name: {key: node.setting(key, DEFAULTS[key]).lower() for key in keys} for node in plan.nodes}
    return ConfigOverride(opening(pace), originals, pace)


def sync_window(plan: Plan) -> ConfigOverride | None:
    """Return the override that makes servers without cluster mode sync immediately, or None if they already do.

    By default they sync without delay, but users may pass a configuration file with the servers' own defaults.
    """
    configured = as_servers_read(dict(plan.servers[0].settings))
    values = {key: configured.get(key, default) for key, default in DEFAULTS.items()}
    temporary = {}
    if configured.get("repl-diskless-sync") == "yes":
        temporary["repl-diskless-sync-delay"] = "0"
    if values["repl-diskless-load"] == "disabled":
        temporary["repl-diskless-load"] = "swapdb"
    if not (temporary and plan.replicas):
        return None
    originals = {node.name: {key: values[key] for key in temporary} for node in plan.servers}
    return ConfigOverride(temporary, originals, BRISK)


async def foreign_window(
    clients: Clients, reporter: Reporter, command: str, opening: OverrideFactory = while_forming
) -> ConfigOverride:
    """Return the config override for external servers, after saving their original settings in a journal.

    `command` is the command line to rerun in order to restore the settings if this process is killed.
    """
    runs, entries = await read_journals(clients)
    values = await _read(clients, DEFAULTS)
    _warn_refused([name for name, found in values.items() if found is None], reporter)
    # Redis 7.0 has no ping interval: its nodes ping after half the node timeout.
    pings = all(PING_INTERVAL in found for found in values.values() if found)
    pace = pace_for(len(clients.names), pings=pings)
    temporary = opening(pace)
    before = left_by(entries)
    originals: dict[str, dict[str, str]] = {}
    for name, found in values.items():
        now = found or {}
        left = left_open(now, before.get(runs.get(name, ""), {}))
        originals[name] = {key: value for key, value in now.items() if key in temporary} | left
    # Replace the entries of killed commands only if every server responded: they may hold a missing server's settings.
    replaced = entries if len(runs) == len(clients.names) else []
    try:
        journal = await in_thread(Journal, command, {run: originals[name] for name, run in runs.items()}, replaced)
    except RuntimeUnavailable as error:
        # Without a journal, killing this process would lose the original settings, so change none.
        reporter.emit("note.made", message=f"{error.message}: this takes longer than usual")
        return ConfigOverride({}, {name: {} for name in clients.names}, pace)
    return ConfigOverride(temporary, originals, pace, journal)


async def read_journals(clients: Clients) -> tuple[dict[str, str], list[JournalEntry]]:
    """Return the `run_id` of each responding node, and the journals of all commands of this user.

    Raises `Conflict` if another command of this user is working on one of these servers.
    """
    runs = await run_ids(clients)
    entries = await in_thread(read_entries)
    busy = {run for entry in entries if entry.working for run in entry.originals}
    others = [name for name, run in runs.items() if run in busy]
    if others:
        message = f"another command is changing {listing(others, 3)}"
        raise Conflict(message, code="busy", hint="wait until it has finished")
    return runs, entries


def _warn_refused(names: Sequence[str], reporter: Reporter) -> None:
    if names:
        reporter.warn(f"`CONFIG` is not allowed on {listing(names)}: this takes longer than usual")


async def run_ids(clients: Clients) -> dict[str, str]:
    """Return the `run_id` of each responding node. It changes on every server start."""
    results, _ = await run_per_node(clients.names, lambda name: clients.run(name, ("INFO", "server")))
    found = {name: parse_info(str(reply)).get("run_id", "") for name, (reply,) in results.items()}
    return {name: run for name, run in found.items() if run}


@asynccontextmanager
async def fast_window(window: ConfigOverride, clients: Clients, reporter: Reporter) -> AsyncIterator[PingTuner]:
    """Override the settings within the block. Restore and verify the originals on exit, even after an error."""
    if window.journal is None:
        window = await _with_leftovers(window, clients)
    try:
        await _open(window, clients, reporter)
        yield PingTuner(window, clients, reporter)
    except BaseException:
        # Try only once: an unresponsive node has already had enough time, and will most likely be removed.
        faults = await run_shielded(partial(_restore, window, clients, reporter, patient=False))
        for node, fault in faults.items():
            reporter.mention("warning.raised", message=f"{node} still has temporary settings: {fault}")
        raise
    await restore(window, clients, reporter)


@asynccontextmanager
async def patient_window(
    window: ConfigOverride, clients: Clients, reporter: Reporter, views: Views
) -> AsyncIterator[None]:
    """Combine `apply_override` and `PingTuner.extended_timeout`, for a block that finishes interrupted migrations."""
    async with fast_window(window, clients, reporter) as tempo, tempo.patient(views):
        yield


class PingTuner:
    """Adjusts the ping interval and the node timeout while a cluster forms.

    It lowers them on nodes that others are waiting for, and raises them on all nodes if the machine is overloaded.
    """

    def __init__(self, window: ConfigOverride, clients: Clients, reporter: Reporter) -> None:
        self._window = window
        self._clients = clients
        self._reporter = reporter
        self._pace = window.pace
        self._settling: set[str] = set()
        self._round_trip = 0.0

    async def keep(self, views: Views, agreement: HealthReport, *, met: bool, round_trip: float) -> bool:
        """Adjust the settings after a poll. Return whether nodes sent extra pings, which makes the next poll due.

        No extra pings are needed if nodes have `met` since that poll. `round_trip` is the poll's latency in seconds.
        """
        self._round_trip = round_trip
        if self._pace != CALM and strained(agreement, round_trip):
            await self._slow_down()
        if self._pace != CALM or met:
            return False
        await self._settle(ready_to_settle(views, agreement))
        names = speakers(views, agreement)
        limit = anyio.CapacityLimiter(speakers_at_once(len(views)))
        await run_concurrently(partial(self._ping_all_from, name, limit) for name in names)
        return bool(names)

    async def _ping_all_from(self, name: str, limit: anyio.CapacityLimiter) -> None:
        async with limit:
            await self._set_pings(name, BRISK.ping, self._lowest_timeout())
            await anyio.sleep(SPEAK_SECONDS)
            await self._set_pings(name, CALM.ping, CALM.timeout)

    @asynccontextmanager
    async def patient(self, views: Views) -> AsyncIterator[None]:
        """Raise the node timeout within the block, so that key-by-key migration gets no node flagged as failing.

        If the block fails, the node timeouts are restored when the config override ends.
        """
        if all(moves_ranges(view.flavor, view.version) for view in responding_servers(views).values()):
            yield
            return
        originals = self._window.originals
        for name, found in (await _read(self._clients, [NODE_TIMEOUT])).items():
            originals[name] = {**(found or {}), **originals[name]}
        if self._window.journal is not None:
            runs = await run_ids(self._clients)
            await in_thread(self._window.journal.add, {run: originals[name] for name, run in runs.items()})
        names = [name for name in self._clients.names if NODE_TIMEOUT in originals[name]]
        await self._set(names, NODE_TIMEOUT, MOVING_TIMEOUT)
        yield
        for name in names:
            await self._set([name], NODE_TIMEOUT, int(originals[name][NODE_TIMEOUT]))

    async def _set_pings(self, name: str, ping: int, timeout: int) -> None:
        """Set the ping interval of a node.

        Redis 7.0 has no such setting, and pings after half the node timeout. So its node timeout is set instead.
        """
        if self._window.changes(name, PING_INTERVAL):
            await self._set([name], PING_INTERVAL, ping)
        elif self._window.changes(name, NODE_TIMEOUT):
            await self._set([name], NODE_TIMEOUT, timeout)

    async def _slow_down(self) -> None:
        self._pace = CALM
        why = "some nodes suspect others of having failed"
        if self._round_trip > SLOW_SECONDS:
            why = f"the servers are overloaded, the last answers took {self._round_trip:.2f} s"
        self._reporter.emit("note.made", message=f"{why}: continuing more slowly")
        for key, value in ((NODE_TIMEOUT, CALM.timeout), (PING_INTERVAL, CALM.ping)):
            await self._set([name for name in self._clients.names if self._window.changes(name, key)], key, value)

    async def _settle(self, ready: Sequence[str]) -> None:
        """Lower the node timeout on the `nodes_awaiting_timeout`, and raise it again on nodes that no longer wait."""
        names = {name for name in ready if self._window.changes(name, NODE_TIMEOUT)}
        await self._set(self._settling - names, NODE_TIMEOUT, CALM.timeout)
        await self._set(names, NODE_TIMEOUT, self._lowest_timeout())
        self._settling = names

    def _lowest_timeout(self) -> int:
        """Return the lowest node timeout at which nodes do not flag each other as failing at the current latency."""
        needed_ms = min(ROUND_TRIPS_IN_TIMEOUT * 1000 * self._round_trip, CALM.timeout)
        return next(timeout for timeout in TIMEOUTS if timeout >= needed_ms)

    async def _set(self, names: Iterable[str], key: str, value: int) -> None:
        known = await _in_journal(list(names), self._window, self._clients)
        if known:
            # Errors are harmless here: the node just keeps its current value.
            await run_per_node(known, lambda name: self._clients.run(name, ("CONFIG", "SET", key, str(value))))


async def restore(window: ConfigOverride, clients: Clients, reporter: Reporter) -> None:
    """Restore the original settings where they differ, and verify them. Raises `NodeFailed` if some still differ."""
    faults = await run_shielded(partial(_restore, window, clients, reporter, patient=True))
    if faults:
        raise NodeFailed(
            f"temporary settings were not restored on {listing(list(faults))}",
            code="settings-not-restored",
            hint="run the same command again: it restores them",
            nodes=faults,
        )


async def _in_journal(names: Sequence[str], window: ConfigOverride, clients: Clients) -> Sequence[str]:
    """Return the nodes whose original settings are safe: known from the plan, or saved in the journal.

    The journal identifies a server by its `run_id`. A restarted server has a new one, and is added here.
    """
    if window.journal is None or not names:
        return names
    runs = await run_ids(clients.only(names))
    new = {run: window.originals[name] for name, run in runs.items() if not window.journal.knows(run)}
    if new:
        await in_thread(window.journal.add, new)
    return list(runs)


async def _with_leftovers(window: ConfigOverride, clients: Clients) -> ConfigOverride:
    """Narrow the override of managed servers to the settings that it changes or that a killed command left behind.

    The user may have changed the other settings since the servers were started.
    """
    if all(originals.keys() <= window.temporary.keys() for originals in window.originals.values()):
        return window
    found, _ = await run_per_node(clients.names, lambda name: read_settings(name, clients, DEFAULTS))
    originals = {}
    for name, original in window.originals.items():
        left = left_by_command(found.get(name) or {}, original)
        originals[name] = {key: value for key, value in original.items() if key in window.temporary or key in left}
    return replace(window, originals=originals)


async def _open(window: ConfigOverride, clients: Clients, reporter: Reporter) -> None:
    commands = {}
    for name in await _in_journal(clients.names, window, clients):
        values = {key: window.temporary.get(key, original) for key, original in window.originals[name].items()}
        if values:
            commands[name] = _opening_commands(values)
    replies = await clients.run_checked(commands, tolerate=("NOPERM", _UNKNOWN_SETTING), patient=True)
    refused = [name for name, answers in replies.items() if any(map(_is_forbidden, answers))]
    _warn_refused(refused, reporter)


def _is_forbidden(answer: Reply) -> bool:
    return isinstance(answer, ServerError) and _UNKNOWN_SETTING not in answer.text


async def _restore(window: ConfigOverride, clients: Clients, reporter: Reporter, *, patient: bool) -> dict[str, str]:
    """Restore the settings, and return the remaining failures by node. With `retry`, busy nodes are retried."""
    # After an error, an observer that raises must not abort the restore, so its exceptions are ignored.
    report = reporter.emit if patient else reporter.mention
    faults = dict.fromkeys(clients.names, f"no answer within {RESTORE_SECONDS:g} s")
    with anyio.move_on_after(RESTORE_SECONDS):
        while True:
            faults, busy = await _restore_once(window, clients, report)
            # Servers that have just formed a large cluster may respond slowly.
            if not (busy and patient):
                break
            await anyio.sleep(RESTORE_PAUSE_SECONDS)
    if window.journal is not None:
        if faults:
            await in_thread(window.journal.release)
        else:
            await in_thread(window.journal.forget)
    return faults


class _Attempt(NamedTuple):
    """The result of one attempt to restore the settings."""

    faults: dict[str, str]  # what is still wrong, by node
    busy: bool  # whether a node was too busy to respond


async def _restore_once(window: ConfigOverride, clients: Clients, report: Callable[..., None]) -> _Attempt:
    wrong, unasked = await _unrestored(window, clients)
    lost: Mapping[str, BootstrapError] = {}
    commands = {name: _restoring_commands(values) for name, values in wrong.items()}
    if commands:
        _, lost = await run_per_node(commands, lambda name: clients.run(name, *commands[name]))
        report("settings.restored", nodes=len(commands))
        wrong, unasked = await _unrestored(window, clients)
    faults = dict.fromkeys(unasked, "cannot be asked")
    for name, values in wrong.items():
        faults[name] = ", ".join(f"{key} is not {value}" for key, value in values.items())
    errors = [*unasked.values(), *(error for name, error in lost.items() if name in wrong)]
    return _Attempt(faults, busy=any(error.code in LATE for error in errors))


def _opening_commands(values: Mapping[str, str]) -> list[tuple[str, ...]]:
    """Set the ping interval first: `confirmed_leftovers` uses it to recognise the values of a killed command."""
    keys = sorted(values, key=lambda key: key != PING_INTERVAL)
    return [("CONFIG", "SET", key, values[key]) for key in keys]


def _restoring_commands(values: Mapping[str, str]) -> list[tuple[str, ...]]:
    """Restore the ping interval last; see `_override_commands`."""
    keys = sorted(values, key=lambda key: key == PING_INTERVAL)
    return [("CONFIG", "SET", key, values[key]) for key in keys]


async def _unrestored(
    window: ConfigOverride, clients: Clients
) -> tuple[dict[str, Values], Mapping[str, BootstrapError]]:
    """Return the original settings that are not restored yet, and the errors of unreachable nodes."""
    results, errors = await run_per_node(
        clients.names, lambda name: read_settings(name, clients, window.originals[name])
    )
    wrong = {
        name: {key: value for key, value in window.originals[name].items() if now and now.get(key, value) != value}
        for name, now in results.items()
    }
    return {name: values for name, values in wrong.items() if values}, errors


async def _read(clients: Clients, keys: Iterable[str]) -> dict[str, dict[str, str] | None]:
    """Run `read_settings` on each node. A timeout yields no settings; an unreachable node raises `NodeFailed`."""
    results, errors = await run_per_node(clients.names, lambda name: read_settings(name, clients, keys))
    gone = {name: error for name, error in errors.items() if error.code not in LATE}
    if gone:
        reasons = {name: error_text(name, error) for name, error in gone.items()}
        raise several_failed(reasons, next(iter(gone.values())).code)
    return {name: results.get(name, {}) for name in clients.names}


async def read_settings(name: str, clients: Clients, keys: Iterable[str]) -> dict[str, str] | None:
    """Return a node's values for these settings, omitting unknown ones. Return None if it rejects CONFIG.

    Raises `Unreachable` if the node cannot be queried. Being busy with a script counts as a timeout (``no-answer``).
    """
    answers = await clients.run(name, *(("CONFIG", "GET", key) for key in keys))
    refusals = [str(answer) for answer in answers if isinstance(answer, ServerError)]
    if any(text.startswith("BUSY") for text in refusals):
        raise Unreachable(f"{name} answers {refusals[0]}", code="no-answer")
    if refusals:
        return None
    # The reply for an unknown setting is an empty list.
    return {answer[0]: answer[1] for answer in answers if answer}
