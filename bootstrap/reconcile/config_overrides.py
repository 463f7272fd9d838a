"""Overrides server settings to speed up cluster formation, and restores them afterwards.

With default settings a server announces its slots to one random node per second, and a replica starts to sync after
five seconds. Lowering the values for a second or two removes these delays (`clusterCron`, `replicationCron`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial

import anyio

from valkey_bootstrap.concurrency import in_thread, run_per_node, run_shielded
from valkey_bootstrap.errors import Conflict, NodeFailed, RuntimeUnavailable
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.server_versions import delays_disk_load, supports_atomic_migration
from valkey_bootstrap.reconcile.connections.all_nodes import Clients, node_error_message, nodes_failed_error
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.journal import Journal, JournalEntry, read_entries, unrestored_settings
from valkey_bootstrap.reconcile.node_settings import (
    SettingsByNode,
    fetch_run_ids,
    immediate_sync_settings,
    read_settings,
)
from valkey_bootstrap.reconcile.rules.commands import config_set
from valkey_bootstrap.reconcile.rules.ping_interval import (
    FAST_GOSSIP,
    MIGRATION_NODE_TIMEOUT,
    GossipTiming,
    initial_timing,
)
from valkey_bootstrap.reconcile.rules.temporary_settings import (
    DEFAULTS,
    NODE_TIMEOUT,
    PING_INTERVAL,
    leftover_overrides,
)
from valkey_bootstrap.reconcile.rules.views import TIMEOUT_CODES, Views, responding_servers
from valkey_bootstrap.text import listing

RESTORE_SECONDS = 10.0

RESTORE_PAUSE_SECONDS = 0.1
"""The interval between attempts to restore the settings of a busy node."""


def formation_settings(timing: GossipTiming) -> Mapping[str, str]:
    """Return the settings for servers that form a cluster."""
    return {
        NODE_TIMEOUT: str(timing.timeout),
        PING_INTERVAL: str(timing.ping),
        # Otherwise a primary waits for more replicas before it sends its data.
        "repl-diskless-sync-delay": "0",
        # Otherwise a replica of Valkey 9 writes the data to disk, and reads it up to a second later.
        "repl-diskless-load": "on-empty-db",
    }


def live_change_settings(timing: GossipTiming) -> Mapping[str, str]:
    """Return the settings for a cluster that serves clients during a change.

    Nodes ping more often. The node timeout is unchanged, so that no node is flagged as failing any sooner.
    """
    return {PING_INTERVAL: str(timing.ping), "repl-diskless-sync-delay": "0"}


def growth_settings(timing: GossipTiming) -> Mapping[str, str]:
    """Return `live_change_settings` for a cluster that gains empty replicas. Those with keys sync as before."""
    return {**live_change_settings(timing), "repl-diskless-load": "on-empty-db"}


def can_speed_up_load(plan: Plan) -> bool:
    """Return whether a diskless load saves a replica time, and the user has not configured that setting."""
    return delays_disk_load(plan.server) and "repl-diskless-load" not in plan.spec.settings


OverrideFactory = Callable[[GossipTiming], Mapping[str, str]]
"""Returns the settings for a config override, as `formation_settings` does."""


@dataclass(frozen=True, slots=True)
class ConfigOverride:
    """A temporary change of server settings.

    `originals` alone determines which settings of a node are touched, and all of them are restored at the end. Those
    not in `temporary` are restored at the start, which undoes what an interrupted command left on external servers.
    """

    temporary: Mapping[str, str]
    timing: GossipTiming = FAST_GOSSIP  # the initial timing
    originals: dict[str, dict[str, str]] = field(default_factory=dict)  # by node; see `apply_override`
    journal: Journal | None = None  # None for managed servers, whose record has their configuration

    def is_overridden(self, name: str, key: str) -> bool:
        # Leaving nodes are polled, too, but have no originals: they keep their settings.
        return key in self.temporary and key in self.originals.get(name, ())


def _sets_node_timeout(factory: OverrideFactory) -> bool:
    """Only a short node timeout harms a cluster with TLS. Other overrides keep their frequent pings."""
    return NODE_TIMEOUT in factory(FAST_GOSSIP)


def managed_override(plan: Plan, factory: OverrideFactory = formation_settings) -> ConfigOverride:
    """Return the config override for managed servers."""
    has_ping_interval = plan.server.has(PING_INTERVAL)
    timing = initial_timing(
        len(plan.nodes),
        has_ping_interval=has_ping_interval,
        containers=plan.network is not None,
        tls=plan.spec.tls and _sets_node_timeout(factory),
    )
    return ConfigOverride(factory(timing), timing)


def immediate_sync_override(plan: Plan) -> ConfigOverride | None:
    """Return the override with the `immediate_sync_settings`, or None if the servers need none."""
    temporary = immediate_sync_settings(dict(plan.servers[0].settings))
    return ConfigOverride(temporary) if temporary and plan.replicas else None


async def external_override(
    clients: Clients,
    reporter: Reporter,
    command: str,
    factory: OverrideFactory = formation_settings,
    *,
    tls: bool = False,
) -> ConfigOverride:
    """Return the config override for external servers, after saving their original settings in a journal.

    `command` is the command line to rerun in order to restore the settings if this process is killed.
    """
    run_ids, entries = await read_journals(clients)
    values = await _read_all_settings(clients, DEFAULTS, reporter)
    # Redis 7.0 has no ping interval: its nodes ping after half the node timeout.
    has_ping_interval = all(PING_INTERVAL in settings for settings in values.values() if settings)
    timing = initial_timing(
        len(clients.names), has_ping_interval=has_ping_interval, tls=tls and _sets_node_timeout(factory)
    )
    temporary = factory(timing)
    unrestored = unrestored_settings(entries)
    originals: dict[str, dict[str, str]] = {}
    for name, current in values.items():
        leftovers = leftover_overrides(current, unrestored.get(run_ids.get(name, ""), {}))
        originals[name] = {key: value for key, value in current.items() if key in temporary} | leftovers
    # Replace the entries of killed commands only if every server responded: they may hold a missing server's settings.
    replaced = entries if len(run_ids) == len(clients.names) else []
    try:
        journal = await in_thread(
            Journal, command, {run_id: originals[name] for name, run_id in run_ids.items()}, replaced
        )
    except RuntimeUnavailable as error:
        # Without a journal, killing this process would lose the original settings, so change none.
        reporter.emit("note.made", message=f"{error.message}: this will take longer than usual")
        return ConfigOverride({}, timing)
    return ConfigOverride(temporary, timing, originals, journal)


async def read_journals(clients: Clients) -> tuple[dict[str, str], list[JournalEntry]]:
    """Return the `run_id` of each responding node, and the journals of all commands of this user.

    Raises `Conflict` if another command of this user is working on one of these servers.
    """
    run_ids = await fetch_run_ids(clients)
    entries = await in_thread(read_entries)
    busy = {run_id for entry in entries if entry.active for run_id in entry.originals}
    busy_nodes = [name for name, run_id in run_ids.items() if run_id in busy]
    if busy_nodes:
        message = f"another command is changing {listing(busy_nodes, 3)}"
        raise Conflict(message, code="busy", hint="wait until it has finished")
    return run_ids, entries


def _warn_refused(names: Sequence[str], reporter: Reporter) -> None:
    if names:
        reporter.warn(f"`CONFIG` is not allowed on {listing(names)}: this will take longer than usual")


@asynccontextmanager
async def apply_override(
    override: ConfigOverride, clients: Clients, reporter: Reporter
) -> AsyncIterator[ConfigOverride]:
    """Override the settings within the block. Restore the originals on exit, even after an error.

    Yields the override with its originals. On managed servers, these are the values that it found.
    """
    if override.journal is None:
        override = replace(override, originals=await _read_all_settings(clients, override.temporary, reporter))
    try:
        await _set_overrides(override, clients, reporter)
        yield override
    except BaseException:
        # Try only once: an unresponsive node has already had enough time, and will most likely be removed.
        failures = await run_shielded(partial(_end_override, override, clients, reporter, retry=False))
        for node, reason in failures.items():
            reporter.emit_safely("warning.raised", message=f"{node} still has temporary settings: {reason}")
        raise
    await restore_settings(override, clients, reporter)


@asynccontextmanager
async def extended_timeout(override: ConfigOverride, clients: Clients, views: Views) -> AsyncIterator[None]:
    """Raise the node timeout within the block, so that key-by-key migration gets no node flagged as failing.

    If the block fails, the node timeouts are restored when the applied `override` ends.
    """
    if all(supports_atomic_migration(view.flavor, view.version) for view in responding_servers(views).values()):
        yield
        return
    originals = override.originals
    for name, settings in (await _read_all_settings(clients, [NODE_TIMEOUT])).items():
        originals[name] = {**settings, **originals[name]}
    if override.journal is not None:
        run_ids = await fetch_run_ids(clients)
        await in_thread(override.journal.add, {run_id: originals[name] for name, run_id in run_ids.items()})
    names = [name for name in clients.names if NODE_TIMEOUT in originals[name]]
    await adjust_setting(override, clients, names, NODE_TIMEOUT, MIGRATION_NODE_TIMEOUT)
    yield
    for name in names:
        await adjust_setting(override, clients, [name], NODE_TIMEOUT, int(originals[name][NODE_TIMEOUT]))


async def adjust_setting(
    override: ConfigOverride, clients: Clients, names: Iterable[str], key: str, value: int
) -> None:
    """Change a setting that the applied `override` will restore."""
    journaled = await _ensure_journaled(list(names), override, clients)
    if journaled:
        # Errors are harmless here: the node just keeps its current value.
        await run_per_node(journaled, lambda name: clients.run(name, ("CONFIG", "SET", key, str(value))))


async def restore_settings(override: ConfigOverride, clients: Clients, reporter: Reporter) -> None:
    """Restore the original settings where they differ. Raises `NodeFailed` if that fails."""
    failures = await run_shielded(partial(_end_override, override, clients, reporter, retry=True))
    if failures:
        raise not_restored_error(failures)


def not_restored_error(failures: Mapping[str, str]) -> NodeFailed:
    message = f"temporary settings were not restored on {listing(list(failures))}"
    hint = "run the same command again to restore them"
    return NodeFailed(message, code="settings-not-restored", hint=hint, nodes=failures)


async def _ensure_journaled(names: Sequence[str], override: ConfigOverride, clients: Clients) -> Sequence[str]:
    """Return the nodes whose original settings are safe: known from the record, or saved in the journal.

    The journal identifies a server by its `run_id`. A restarted server has a new one, and is added here.
    """
    if override.journal is None or not names:
        return names
    run_ids = await fetch_run_ids(clients.only(names))
    new = {
        run_id: override.originals[name] for name, run_id in run_ids.items() if not override.journal.has_server(run_id)
    }
    if new:
        await in_thread(override.journal.add, new)
    return list(run_ids)


async def _set_overrides(override: ConfigOverride, clients: Clients, reporter: Reporter) -> None:
    commands = {}
    for name in await _ensure_journaled(clients.names, override, clients):
        values = {key: override.temporary.get(key, original) for key, original in override.originals[name].items()}
        if values:
            commands[name] = [config_set(values)]
    replies = await clients.run_checked(commands, tolerate=("NOPERM",), ignore_timeouts=True)
    _warn_refused([name for name, [reply] in replies.items() if isinstance(reply, ServerError)], reporter)


async def _end_override(
    override: ConfigOverride, clients: Clients, reporter: Reporter, *, retry: bool
) -> dict[str, str]:
    failures = await restore_originals(override.originals, clients, reporter, retry=retry)
    if override.journal is not None:
        await in_thread(override.journal.release if failures else override.journal.delete)
    return failures


async def restore_originals(
    originals: SettingsByNode, clients: Clients, reporter: Reporter, *, retry: bool = False
) -> dict[str, str]:
    """Restore the settings that differ. Return why that has failed, by node. With `retry`, busy nodes are retried."""
    failures = {name: f"no response within {RESTORE_SECONDS:g} s" for name in originals if originals[name]}
    changed = set()

    async def try_restore(name: str) -> None:
        current = await read_settings(name, clients, originals[name]) or {}
        differing = {key: value for key, value in originals[name].items() if current.get(key) != value}
        if differing:
            changed.add(name)
            await clients.run_checked({name: [config_set(differing)]})
        del failures[name]

    with anyio.move_on_after(RESTORE_SECONDS):
        while True:
            _, errors = await run_per_node(list(failures), try_restore)
            failures |= {name: node_error_message(name, error) for name, error in errors.items()}
            # Servers that have just formed a large cluster may respond slowly.
            if not (retry and any(error.code in TIMEOUT_CODES for error in errors.values())):
                break
            await anyio.sleep(RESTORE_PAUSE_SECONDS)
    if changed:
        # After an error, an observer that raises must not abort the cleanup.
        emit = reporter.emit if retry else reporter.emit_safely
        emit("settings.restored", nodes=len(changed))
    return failures


async def _read_all_settings(
    clients: Clients, keys: Iterable[str], reporter: Reporter | None = None
) -> dict[str, dict[str, str]]:
    """Run `read_settings` on each node. A timeout or refusal yields no settings; other failures raise `NodeFailed`."""
    results, errors = await run_per_node(clients.names, lambda name: read_settings(name, clients, keys))
    unreachable = {name: error for name, error in errors.items() if error.code not in TIMEOUT_CODES}
    if unreachable:
        reasons = {name: node_error_message(name, error) for name, error in unreachable.items()}
        raise nodes_failed_error(reasons, next(iter(unreachable.values())).code)
    if reporter is not None:
        _warn_refused([name for name, settings in results.items() if settings is None], reporter)
    return {name: results.get(name) or {} for name in clients.names}
