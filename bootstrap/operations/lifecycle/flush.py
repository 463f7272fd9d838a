"""Deletes all keys, functions and scripts of a cluster, and waits until its replicas have done so too."""

from __future__ import annotations

from collections.abc import Mapping

from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import Reply, ServerError
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.commands import CLEAR_ANY_SERVER, CLEAR_PRIMARY, Command
from valkey_bootstrap.reconcile.rules.script_bug import SCRIPT_PROBE, may_have_script_bug, shows_script_bug
from valkey_bootstrap.reconcile.rules.views import NodeView, View, Views
from valkey_bootstrap.text import plural

REPLICA_WAIT_MILLISECONDS = 1500
"""How long replicas may take to apply the flush of their primary. It is shorter than the timeout of a client."""


async def flush_if_healthy(cluster: Deployment, layout: Layout, clients: Clients, views: Views) -> bool:
    """Flush a cluster that is healthy and has this layout. Return False if it needs a repair first."""
    health = cluster.topology.check_converged(views)
    if not health.healthy or health.layout != layout:
        return False
    try:
        needing_restart = await flush_all(cluster.name, layout, clients, views)
    except NodeFailed:
        return False  # A failover may have completed since the poll. The repair reveals any other problem.
    return not needing_restart


async def flush_all(cluster: str, layout: Layout, clients: Clients, views: Views) -> list[str]:
    """Delete all keys, functions and scripts, including on the replicas. Return the nodes that need a restart.

    Those are the nodes with the bug in `script_bug.py`. Its probe goes first, so that the flush removes that script.
    """
    probed = [name for name in layout.nodes if may_have_script_bug(views[name])]
    replica_counts = {shard.primary: len(shard.replicas) for shard in layout.shards}
    commands: dict[str, list[Command]] = {}
    for name in layout.nodes:
        commands[name] = [SCRIPT_PROBE] if name in probed else []
        if name in replica_counts:
            commands[name] += _primary_flush_commands(views[name], replica_counts[name])
        else:
            commands[name] += CLEAR_ANY_SERVER
    replies = await clients.run_checked(commands, optional=[SCRIPT_PROBE])
    lagging = _find_lagging_replicas(replica_counts, replies)
    if lagging:
        raise NodeFailed(
            f"replicas did not delete their keys within {REPLICA_WAIT_MILLISECONDS / 1000:g} s", code="replicas-late",
            nodes=lagging, hint=f"see what is wrong: `valkey-bootstrap doctor {cluster}`",
        )  # fmt: skip
    return [name for name in probed if shows_script_bug(replies[name][0])]


def _primary_flush_commands(view: View, replicas: int) -> list[Command]:
    """Return the commands that flush a primary and wait for its replicas."""
    databases = {"db0"}
    if isinstance(view, NodeView):
        databases.update(view.keys)
    commands = list(CLEAR_PRIMARY)
    # Flush each database separately. If RDB snapshots are configured, FLUSHALL writes one to disk before it replies.
    for database in sorted(databases):
        commands.append(("SELECT", database.removeprefix("db")))
        commands.append(("FLUSHDB", "SYNC"))
    commands.append(("SELECT", "0"))
    if replicas:
        commands.append(("WAIT", str(replicas), str(REPLICA_WAIT_MILLISECONDS)))
    return commands


def _find_lagging_replicas(replica_counts: Mapping[str, int], replies: Mapping[str, Reply]) -> dict[str, str]:
    """Return the primaries with lagging replicas, each with a message on how many replicas acknowledged in time."""
    lagging = {}
    for name, replicas in replica_counts.items():
        results = replies[name]
        if replicas and not isinstance(results[-1], ServerError) and results[-1] < replicas:
            lagging[name] = f"{results[-1]} of {plural(replicas, 'replica')} confirmed"
    return lagging
