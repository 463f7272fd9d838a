"""Rejects a change that exceeds the servers' capacity: memory for a primary's keys, or connections for new nodes."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.context import D, OperationContext
from valkey_bootstrap.operations.reshape.decision import Decision
from valkey_bootstrap.operations.state.fault_kinds import MEMORY_SETTINGS
from valkey_bootstrap.planning.config_risks import ConfigChange, find_risks
from valkey_bootstrap.planning.field_values import memory_bytes
from valkey_bootstrap.planning.settings import format_set_command, normalize_settings
from valkey_bootstrap.planning.slots import common, expand
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.reconcile.keyspace_stats import fetch_keyspace_stats
from valkey_bootstrap.reconcile.node_settings import read_settings_per_node
from valkey_bootstrap.reconcile.rules.capacity import KeyCounts, Overflow, find_overflows
from valkey_bootstrap.reconcile.rules.keyspace_stats import KeyspaceStats, primary_stats
from valkey_bootstrap.text import MEGABYTE, megabytes, plural

_COUNT_SECONDS = 10.0
"""Seconds that a primary may take to count the keys of all its slots."""

_HEADROOM = 1.5
"""The factor by which a suggested limit exceeds the estimate."""


async def check_connection_capacity(cluster: Deployment, decision: Decision, clients: Clients) -> None:
    """Raise `Conflict` if the links of a larger cluster would leave no connection for this tool."""
    layout = decision.layout
    if len(layout.nodes) <= len(clients.names):
        return
    current = await read_settings_per_node(clients, ["maxclients"])
    most_replicas = max(len(shard.replicas) for shard in layout.shards)
    cases = [ConfigChange(settings, len(layout.nodes), most_replicas) for settings in current.values()]
    for risk in find_risks(cases, ["maxclients"]):
        hint = f"first raise it: {config_command(cluster, 'maxclients', risk.suggested['maxclients'])}"
        raise Conflict(f"with {len(layout.nodes)} nodes, {risk.message}", code="no-room", hint=hint)


async def check_memory_capacity(
    ctx: OperationContext[D], cluster: Deployment, decision: Decision, clients: Clients
) -> None:
    """Raise `Conflict` if the keys clearly will not fit. `clients` covers the responding nodes."""
    if not decision.moves:
        return
    stats = await fetch_keyspace_stats(clients)
    targets = {move.target for move in decision.moves}
    settings = {name: _memory_settings(name, ctx, stats) for name in targets}
    limits = {name: _memory_limit(settings[name], cluster) for name in targets}
    limits = {name: limit for name, limit in limits.items() if limit}
    if not limits:
        return
    moving = [pair for move in decision.moves for pair in move.slots]
    sources = [
        name
        for name, node_stats in primary_stats(stats).items()
        if node_stats.usage.keys and common(node_stats.slots, moving)
    ]
    excesses = list(find_overflows(decision.layout, limits, stats, await _count_keys(sources, stats, clients)))
    if excesses:
        raise _overflow_error(excesses, settings[excesses[0].node], cluster)


def _memory_settings(name: str, ctx: OperationContext[D], stats: KeyspaceStats) -> dict[str, str]:
    """Return a node's `MEMORY_SETTINGS` during migration: the recorded ones if it is new or has an injected fault."""
    node_stats = stats.get(name)
    if node_stats is not None and ctx.state.explained_settings(name).isdisjoint(MEMORY_SETTINGS):
        return {"maxmemory": str(node_stats.limit), "maxmemory-policy": node_stats.policy}
    if isinstance(ctx.deployment, ManagedDeployment):
        return normalize_settings(ctx.deployment.spec.settings)
    return {}


def _memory_limit(settings: dict[str, str], cluster: Deployment) -> int:
    """Return a server's memory limit in bytes: the lower of `maxmemory` and its container's. 0 means unlimited."""
    limits = [int(settings.get("maxmemory", 0))]
    if isinstance(cluster, ManagedDeployment) and cluster.spec.memory:
        limits.append(memory_bytes(cluster.spec.memory))
    return min(filter(None, limits), default=0)


async def _count_keys(names: Collection[str], stats: KeyspaceStats, clients: Clients) -> KeyCounts:
    counts: dict[int, int] = {}
    for name in names:
        slots = sorted(expand(stats[name].slots))
        queries = [("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in slots]
        replies = await clients.run_raw(name, *queries, within=_COUNT_SECONDS)
        counts |= {slot: reply for slot, reply in zip(slots, replies, strict=True) if isinstance(reply, int)}
    return counts


def _overflow_error(excesses: Sequence[Overflow], settings: dict[str, str], cluster: Deployment) -> Conflict:
    first = excesses[0]
    suggested_mb = int(max(overflow.needed for overflow in excesses) * _HEADROOM) // MEGABYTE + 1
    raise_limit = f"first raise the limit: {config_command(cluster, 'maxmemory', f'{suggested_mb}mb')}"
    if first.limit != int(settings.get("maxmemory", 0)):
        effect = "its container would be killed"
        hint = "keep more primaries, or delete keys"
    elif settings.get("maxmemory-policy", "noeviction") == "noeviction":
        effect = "the migration would stop halfway"
        hint = raise_limit
    else:
        effect = "it would evict keys"
        hint = f"{raise_limit}; or proceed with --allow-eviction"
    return Conflict(
        f"the keys will not fit in memory on {first.node}: {effect}",
        code="no-room",
        nodes={overflow.node: _describe_overflow(overflow) for overflow in excesses},
        hint=hint,
    )


def _describe_overflow(overflow: Overflow) -> str:
    needs = f"needs about {megabytes(overflow.needed)} for {plural(overflow.keys, 'key')}"
    return f"{needs}, but is limited to {megabytes(overflow.limit)}"


def config_command(cluster: Deployment, key: str, value: str) -> str:
    """Return the command that changes a setting on all nodes, in backticks."""
    if isinstance(cluster, ManagedDeployment):
        return f"`{format_set_command(cluster.name, {key: value})}`"
    return cluster.call("CONFIG", "SET", key, value)
