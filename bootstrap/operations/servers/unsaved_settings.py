"""Finds the settings that running servers have got from `CONFIG SET`, and would lose when they stop."""

from __future__ import annotations

from collections.abc import Collection, Iterable

import anyio

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.state.cluster_state import ClusterState
from valkey_bootstrap.operations.state.frame import Change
from valkey_bootstrap.planning.configuration import CONFIG_FILE, DEFAULT_SETTINGS
from valkey_bootstrap.planning.settings import deviations, read_rewritten, set_command, usual_name
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Managed
from valkey_bootstrap.reconcile.rules.commands import COVERAGE
from valkey_bootstrap.reconcile.rules.pace import left_by_command
from valkey_bootstrap.reconcile.rules.views import HIDDEN, answering_nodes, parse_info
from valkey_bootstrap.reconcile.tuning import read_settings

WRITE_SECONDS = 300.0
"""Seconds that a server may take to write all of its keys to disk."""

_WRITE_POLL_SECONDS = 0.05


async def present_settings(cluster: Managed, clients: Clients, also: Iterable[str] = ()) -> dict[str, dict[str, str]]:
    """Return each node's values of the configured settings, and of all others that differ from the server's defaults.

    No command tells these defaults. But `CONFIG REWRITE` writes what differs from them into the configuration file,
    which is put back afterwards. Nodes that do not answer, or refuse that, are left out.
    """
    runtime = cluster.runtime
    configured = {*DEFAULT_SETTINGS, *cluster.spec.settings, *also}

    async def read(name: str) -> dict[str, str]:
        values = await read_settings(name, clients, configured) or {}
        original = await runtime.read(cluster.name, name, CONFIG_FILE)
        await clients.run_checked({name: [("CONFIG", "REWRITE")]})
        values |= read_rewritten(await runtime.read(cluster.name, name, CONFIG_FILE))
        await runtime.put(cluster.name, name, {CONFIG_FILE: original})
        return values

    found, _ = await run_per_node(clients.names, read)
    return found


async def set_by_hand(cluster: Managed, state: ClusterState, clients: Clients) -> dict[str, dict[str, str]]:
    """Return node name -> the values that it would lose. Those that a command of this tool has left do not count."""
    found = {}
    for name, present in (await present_settings(cluster, clients)).items():
        explained = state.explained_settings(name)
        if "cluster-ping-interval" in present:
            explained.update(left_by_command(present, cluster.configured))
        if COVERAGE in present and await _hides_its_state(name, clients):
            explained.add(COVERAGE)
        ignored = set(map(usual_name, explained))
        differing = deviations(present, {**DEFAULT_SETTINGS, **cluster.spec.settings})
        values = {key: value for key, value in differing.items() if usual_name(key) not in ignored}
        if values:
            found[name] = values
    return found


async def _hides_its_state(name: str, clients: Clients) -> bool:
    """Return whether a killed creation or reset has left a server as `hide_state` makes it."""
    views = answering_nodes(await clients.only([name]).poll())
    return any(view.state == HIDDEN for view in views.values())


async def warn_of_lost_settings(change: Change[Managed], stopping: Clients, replaced: Collection[str] = ()) -> None:
    """Name what servers lose when they stop, without the settings that are `replaced` anyway."""
    found = await set_by_hand(change.cluster, change.state, stopping)
    not_appending = [name for name, values in found.items() if values.get("appendonly") == "no"]
    if not_appending:
        # These servers would start with the keys that they had when it was switched off.
        await switch_on_appending(stopping.only(not_appending))
    lost = {key: value for values in found.values() for key, value in values.items() if key not in replaced}
    if lost:
        was, it = ("was", "it") if len(lost) == 1 else ("were", "them")
        change.reporter.warn(
            f"{listing(list(lost))} {was} set by hand on {listing(list(found), 3)}, and will be lost; "
            f"to keep {it}: `{set_command(change.cluster.name, lost)}`"
        )


async def switch_on_appending(clients: Clients) -> None:
    """Let servers save every write, and wait until their files have all keys. Servers read no snapshot then."""
    await clients.run_checked({name: [("CONFIG", "SET", "appendonly", "yes")] for name in clients.names})
    done = {"aof_rewrite_in_progress": "0", "aof_rewrite_scheduled": "0", "aof_last_bgrewrite_status": "ok"}
    left = list(clients.names)
    with anyio.move_on_after(WRITE_SECONDS):
        while left:
            replies = await clients.run_checked({name: [("INFO", "persistence")] for name in left})
            left = [name for name, (reply,) in replies.items() if not done.items() <= parse_info(reply).items()]
            await anyio.sleep(_WRITE_POLL_SECONDS if left else 0)
    if left:
        raise Conflict(
            f"{listing(left)} did not write an append-only file within {WRITE_SECONDS:g} s",
            code="data-loss",
            hint=f"see why: `valkey-bootstrap logs {left[0]}`",
        )
