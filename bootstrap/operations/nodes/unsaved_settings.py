"""Finds the settings that were changed with `CONFIG SET`, which running servers would lose when they stop."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.nodes.persistence import cannot_save, shows_full_disk, switch_on_appending
from valkey_bootstrap.operations.nodes.unsaved_users import warn_of_lost_users
from valkey_bootstrap.operations.state.cluster_state import ClusterState
from valkey_bootstrap.planning.configuration import (
    CONFIG_FILE,
    relies_on_snapshots,
    saves_nothing,
)
from valkey_bootstrap.planning.secret_values import is_concealed
from valkey_bootstrap.planning.settings import deviations, read_rewritten, set_command, unquoted_value, usual_name
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.nodes import ServerError, Unreachable
from valkey_bootstrap.reconcile.rules.commands import COVERAGE, config_set
from valkey_bootstrap.reconcile.rules.ping_interval import left_by_command
from valkey_bootstrap.reconcile.rules.views import HIDDEN, responding_servers
from valkey_bootstrap.reconcile.tuning import read_settings
from valkey_bootstrap.redaction import is_secret_name

_ACTS_AT_ONCE = ("appendonly", "maxmemory", "repl-backlog-size")
"""Settings that must not be applied even briefly: the server would start to write files, or to free memory."""


async def present_settings(
    cluster: ManagedDeployment, clients: Clients, also: Iterable[str] = (), *, needs_disk: bool = False
) -> dict[str, dict[str, str]]:
    """Return each node's values of the configured settings, and of all others that differ from the server's defaults.

    No command reports these defaults, but `CONFIG REWRITE` writes all non-default values to the config file, which is
    restored afterwards. Nodes that do not respond or refuse the command are omitted.

    Raises:
        NodeFailed: `needs_disk` is set, and a server has no disk space even for this small file.
    """
    runtime = cluster.runtime
    configured = {*cluster.default_settings, *cluster.spec.settings, *also}

    async def read(name: str) -> dict[str, str]:
        values = await read_settings(name, clients, configured) or {}
        original = await runtime.read(cluster.name, name, CONFIG_FILE)
        await clients.run_checked({name: [("CONFIG", "REWRITE")]})
        values |= read_rewritten(await runtime.read(cluster.name, name, CONFIG_FILE))
        await runtime.put(cluster.name, name, {CONFIG_FILE: original})
        return values

    found, errors = await run_per_node(clients.names, read)
    for name, error in errors.items():
        if needs_disk and shows_full_disk(error.message):
            raise await cannot_save(cluster, name, error.message)
    return found


async def outdated_nodes(
    cluster: ManagedDeployment, running: Clients, wanted: Mapping[str, str], keys: Collection[str]
) -> list[str]:
    """Return the nodes on which a restart with the `wanted` settings would change the value of one of these keys."""
    if not keys:
        return []
    present = await present_settings(cluster, running, also=wanted)
    differing = {
        name: set(map(usual_name, deviations(values, {**cluster.default_settings, **wanted})))
        for name, values in present.items()
    }
    asked = set(map(usual_name, keys))
    return [name for name in running.names if asked & differing.get(name, asked)]


async def set_by_hand(
    cluster: ManagedDeployment, state: ClusterState, clients: Clients, *, needs_disk: bool = False
) -> dict[str, dict[str, str]]:
    """Return the manually changed settings that each node would lose. Values left by this tool are excluded."""
    configured = {**cluster.default_settings, **cluster.spec.settings}
    found = {}
    for name, present in (await present_settings(cluster, clients, needs_disk=needs_disk)).items():
        explained = state.explained_settings(name)
        if "cluster-ping-interval" in present:
            explained.update(left_by_command(present, cluster.configured))
        if COVERAGE in present and await _hides_its_state(name, clients):
            explained.add(COVERAGE)
        explained.update(key for key, value in configured.items() if is_secret_name(key) or is_concealed(value))
        ignored = set(map(usual_name, explained))
        deviating = deviations(present, configured)
        differing = set(map(usual_name, deviating)) - ignored
        for key, value in configured.items():
            if usual_name(key) in differing and await _has_value(name, clients, key, value):
                ignored.add(usual_name(key))
        values = {key: value for key, value in deviating.items() if usual_name(key) not in ignored}
        if values:
            found[name] = values
    return found


async def _has_value(name: str, clients: Clients, key: str, value: str) -> bool:
    """Return whether a server has this value after normalisation: ``hz 1000`` becomes 500, ``Ex`` becomes ``xE``.

    The value is set and the current one restored in a single transaction, so no client sees a change.
    """
    if key in _ACTS_AT_ONCE:
        return False
    with suppress(Unreachable):
        [present] = await clients.read(name, ("CONFIG", "GET", key))
        if not isinstance(present, list) or not present:
            return False
        trial = [config_set({key: unquoted_value(key, value)}), ("CONFIG", "GET", key), ("CONFIG", "SET", *present)]
        *_, replies = await clients.read(name, ("MULTI",), *trial, ("EXEC",))
        match replies:
            # An immutable setting cannot have changed since startup.
            case [ServerError(), _, ServerError()]:
                return True
            case [taken, normalized, _]:
                return not isinstance(taken, ServerError) and normalized == present
            case _:
                pass
    return False


async def _hides_its_state(name: str, clients: Clients) -> bool:
    """Return whether a killed `create` or `reset` has left the server's state hidden by `hide_state`."""
    views = responding_servers(await clients.only([name]).poll())
    return any(view.state == HIDDEN for view in views.values())


async def warn_of_losses(
    ctx: ManagedContext, stopping: Clients, replaced: Collection[str] = (), *, restarts: bool = True
) -> None:
    """Warn about the settings and users that servers lose when they stop, except for the `replaced` settings.

    Raises:
        NodeFailed: `restarts` is set, and a server could not start again because its disk is full.
    """
    # Reading the settings temporarily rewrites the config files, which no other command may see.
    async with ctx.locked():
        found = await set_by_hand(ctx.deployment, ctx.state, stopping, needs_disk=restarts)
        if not ctx.dry_run:
            await _save_as_recorded(ctx, stopping, found)
        await warn_of_lost_users(ctx.deployment, stopping, ctx.reporter, dry_run=ctx.dry_run)
    _warn_of_lost_settings(ctx, found, replaced)


def _warn_of_lost_settings(
    ctx: ManagedContext, found: Mapping[str, Mapping[str, str]], replaced: Collection[str]
) -> None:
    lost = {key: value for values in found.values() for key, value in values.items() if key not in replaced}
    if lost:
        was, it = ("was", "it") if len(lost) == 1 else ("were", "them")
        ctx.reporter.warn(
            f"{listing(list(lost))} {was} set by hand on {listing(list(found), 3)}, and will be lost; "
            f"to keep {it}: `{set_command(ctx.deployment.name, lost)}`"
        )


async def _save_as_recorded(ctx: ManagedContext, clients: Clients, by_hand: Mapping[str, Mapping[str, str]]) -> None:
    """Make servers write the data files that they will start from, regardless of manual changes."""
    recorded = ctx.deployment.spec.settings
    not_appending = [name for name, values in by_hand.items() if values.get("appendonly") == "no"]
    if not_appending:
        # Otherwise these servers would start with the data they had when the AOF was disabled.
        await switch_on_appending(ctx.deployment, clients.only(not_appending), ctx.reporter)
    if relies_on_snapshots(recorded):
        unsaved = [name for name, values in by_hand.items() if saves_nothing({**values, "appendonly": "no"})]
        await clients.run_checked({name: [config_set({"shutdown-on-sigterm": "save"})] for name in unsaved})
