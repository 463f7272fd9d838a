"""Finds the settings that were changed with `CONFIG SET`, which running servers would lose when they stop."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.nodes.persistence import cannot_save_error, enable_aof, is_disk_full_error
from valkey_bootstrap.operations.nodes.unsaved_users import warn_of_lost_users
from valkey_bootstrap.operations.state.cluster_state import ClusterState
from valkey_bootstrap.planning.secret_values import is_concealed
from valkey_bootstrap.planning.server_config import (
    CONFIG_FILE,
    NO_REPLICA_MIGRATION,
    persistence_disabled,
    relies_on_snapshots,
    settings_for_node,
)
from valkey_bootstrap.planning.settings import (
    canonical_name,
    find_config_drift,
    format_set_command,
    parse_rewritten_config,
    unquoted_value,
)
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import ServerError, Unreachable
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.node_settings import read_settings
from valkey_bootstrap.reconcile.rules.commands import COVERAGE, config_set
from valkey_bootstrap.reconcile.rules.temporary_settings import confirmed_leftovers
from valkey_bootstrap.reconcile.rules.views import HIDDEN, responding_servers
from valkey_bootstrap.redaction import is_secret_name
from valkey_bootstrap.runtimes.migrations import find_unconfigured
from valkey_bootstrap.text import listing

_SIDE_EFFECT_SETTINGS = ("appendonly", "maxmemory", "repl-backlog-size")
"""Settings that must not be applied even briefly: the server would start to write files, or to free memory."""


async def read_live_settings(
    cluster: ManagedDeployment, clients: Clients, extra_keys: Iterable[str] = (), *, needs_disk: bool = False
) -> dict[str, dict[str, str]]:
    """Return each node's values of the configured settings, and of all others that differ from the server's defaults.

    No command reports these defaults, but `CONFIG REWRITE` writes all non-default values to the config file, which is
    restored afterwards. Nodes that do not respond or refuse the command are omitted.

    Raises:
        NodeFailed: `needs_disk` is set, and a server has no disk space even for this small file.
    """
    runtime = cluster.runtime
    configured = {*cluster.default_settings, *cluster.spec.settings, *extra_keys}

    async def read(name: str) -> dict[str, str]:
        values = await read_settings(name, clients, configured) or {}
        original = await runtime.read(cluster.name, name, CONFIG_FILE)
        await clients.run_checked({name: [("CONFIG", "REWRITE")]})
        values |= parse_rewritten_config(await runtime.read(cluster.name, name, CONFIG_FILE))
        await runtime.put(cluster.name, name, {CONFIG_FILE: original})
        return values

    by_node, errors = await run_per_node(clients.names, read)
    for name, error in errors.items():
        if needs_disk and is_disk_full_error(error.message):
            raise await cannot_save_error(cluster, name, error.message)
    return by_node


def _startup_settings(cluster: ManagedDeployment, name: str, requested: Mapping[str, str]) -> dict[str, str]:
    index = next(node.index for node in cluster.nodes if node.name == name)
    own = settings_for_node(requested, index, local=cluster.record.network is None)
    defaults = dict(cluster.default_settings)
    if cluster.discovery.cluster_mode:
        defaults |= NO_REPLICA_MIGRATION
    # The socket of another node has the server's default here.
    return {**defaults, **dict.fromkeys(requested, ""), **own}


async def find_outdated_nodes(
    cluster: ManagedDeployment, running: Clients, wanted: Mapping[str, str], keys: Collection[str]
) -> list[str]:
    """Return the nodes on which a restart with the `wanted` settings would change the value of one of these keys."""
    if not keys:
        return []
    live = await read_live_settings(cluster, running, extra_keys=wanted)
    differing = {
        name: set(map(canonical_name, find_config_drift(values, _startup_settings(cluster, name, wanted))))
        for name, values in live.items()
    }
    requested = set(map(canonical_name, keys))
    return [name for name in running.names if requested & differing.get(name, requested)]


async def find_manual_settings(
    cluster: ManagedDeployment, state: ClusterState, clients: Clients, *, needs_disk: bool = False
) -> dict[str, dict[str, str]]:
    """Return the manually changed settings that each node would lose. Values left by this tool are excluded."""
    manual = {}
    for name, live in (await read_live_settings(cluster, clients, needs_disk=needs_disk)).items():
        configured = _startup_settings(cluster, name, cluster.spec.settings)
        explained = state.explained_settings(name)
        if "cluster-ping-interval" in live:
            explained.update(confirmed_leftovers(live, cluster.configured))
        if cluster.discovery.cluster_mode:
            explained.update(find_unconfigured(live, cluster.spec.settings))
        if COVERAGE in live and await _is_state_hidden(name, clients):
            explained.add(COVERAGE)
        explained.update(key for key, value in configured.items() if is_secret_name(key) or is_concealed(value))
        ignored = set(map(canonical_name, explained))
        deviating = find_config_drift(live, configured)
        differing = set(map(canonical_name, deviating)) - ignored
        for key, value in configured.items():
            if canonical_name(key) in differing and await _has_value(name, clients, key, value):
                ignored.add(canonical_name(key))
        values = {key: value for key, value in deviating.items() if canonical_name(key) not in ignored}
        if values:
            manual[name] = values
    return manual


async def _has_value(name: str, clients: Clients, key: str, value: str) -> bool:
    """Return whether a server has this value after normalisation: ``hz 1000`` becomes 500, ``Ex`` becomes ``xE``.

    The value is set and the current one restored in a single transaction, so no client sees a change.
    """
    if key in _SIDE_EFFECT_SETTINGS:
        return False
    with suppress(Unreachable):
        [current] = await clients.read(name, ("CONFIG", "GET", key))
        if not isinstance(current, list) or not current:
            return False
        trial = [config_set({key: unquoted_value(key, value)}), ("CONFIG", "GET", key), ("CONFIG", "SET", *current)]
        *_, replies = await clients.read(name, ("MULTI",), *trial, ("EXEC",))
        match replies:
            # An immutable setting cannot have changed since startup.
            case [ServerError(), _, ServerError()]:
                return True
            case [set_reply, normalized, _]:
                return not isinstance(set_reply, ServerError) and normalized == current
            case _:
                pass
    return False


async def _is_state_hidden(name: str, clients: Clients) -> bool:
    """Return whether a killed `create` or `reset` has left the server's state hidden by `hide_state`."""
    views = responding_servers(await clients.only([name]).poll())
    return any(view.state == HIDDEN for view in views.values())


async def warn_of_unsaved_changes(
    ctx: ManagedContext, stopping: Clients, replaced: Collection[str] = (), *, restarts: bool = True
) -> None:
    """Warn about the settings and users that servers lose when they stop, except for the `replaced` settings.

    Raises:
        NodeFailed: `restarts` is set, and a server could not start again because its disk is full.
    """
    # Reading the settings temporarily rewrites the config files, which no other command may see.
    async with ctx.locked():
        manual = await find_manual_settings(ctx.deployment, ctx.state, stopping, needs_disk=restarts)
        if not ctx.dry_run:
            await _restore_persistence(ctx, stopping, manual)
        await warn_of_lost_users(ctx.deployment, stopping, ctx.reporter, dry_run=ctx.dry_run)
    _warn_of_lost_settings(ctx, manual, replaced)


def _warn_of_lost_settings(
    ctx: ManagedContext, manual: Mapping[str, Mapping[str, str]], replaced: Collection[str]
) -> None:
    lost = {key: value for values in manual.values() for key, value in values.items() if key not in replaced}
    if lost:
        was, it = ("was", "it") if len(lost) == 1 else ("were", "them")
        ctx.reporter.warn(
            f"{listing(list(lost))} {was} set manually on {listing(list(manual), 3)} and will be lost; "
            f"to keep {it}: `{format_set_command(ctx.deployment.name, lost)}`"
        )


async def _restore_persistence(ctx: ManagedContext, clients: Clients, manual: Mapping[str, Mapping[str, str]]) -> None:
    """Make servers write the data files that they will start from, regardless of manual changes."""
    recorded = ctx.deployment.spec.settings
    aof_disabled = [name for name, values in manual.items() if values.get("appendonly") == "no"]
    if aof_disabled:
        # Otherwise these servers would start with the data they had when the AOF was disabled.
        await enable_aof(ctx.deployment, clients.only(aof_disabled), ctx.reporter)
    if relies_on_snapshots(recorded):
        unsaved = [name for name, values in manual.items() if persistence_disabled({**values, "appendonly": "no"})]
        await clients.run_checked({name: [config_set({"shutdown-on-sigterm": "save"})] for name in unsaved})
