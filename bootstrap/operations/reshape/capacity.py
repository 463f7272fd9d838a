"""Rejects a change that exceeds the servers' capacity: memory for a primary's keys, or connections for new nodes."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence
from functools import partial

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.context import D, OperationContext
from valkey_bootstrap.operations.reshape.decision import Decision
from valkey_bootstrap.operations.state.fault_kinds import MEMORY_SETTINGS
from valkey_bootstrap.planning.config_risks import ConfigChange, find_costs
from valkey_bootstrap.planning.field_values import memory_bytes
from valkey_bootstrap.planning.settings import as_servers_read, set_command
from valkey_bootstrap.planning.slots import common, expand
from valkey_bootstrap.planning.text import MEGABYTE, megabytes, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.reconcile.keyspace_stats import take_census
from valkey_bootstrap.reconcile.rules.capacity import KeyCounts, Overflow, overflows
from valkey_bootstrap.reconcile.rules.keyspace_stats import KeyspaceStats, leaders
from valkey_bootstrap.reconcile.tuning import read_settings

_COUNT_SECONDS = 10.0
"""Seconds that a primary may take to count the keys of all its slots."""

_HEADROOM = 1.5
"""The factor by which a suggested limit exceeds the estimate."""


async def refuse_lockout(cluster: Deployment, decision: Decision, clients: Clients) -> None:
    """Raise `Conflict` if the links of a larger cluster would leave no connection for this tool."""
    layout = decision.layout
    if len(layout.nodes) <= len(clients.names):
        return
    present, _ = await run_per_node(clients.names, partial(read_settings, clients=clients, keys=["maxclients"]))
    most_replicas = max(len(shard.replicas) for shard in layout.shards)
    cases = [ConfigChange(settings, len(layout.nodes), most_replicas) for settings in present.values() if settings]
    for _, cost in find_costs(cases, ["maxclients"]):
        hint = f"first raise it: `{_set_everywhere(cluster, 'maxclients', cost.meant['maxclients'])}`"
        raise Conflict(f"with {len(layout.nodes)} nodes, {cost.text}", code="no-room", hint=hint)


async def refuse_overflow(ctx: OperationContext[D], cluster: Deployment, decision: Decision, clients: Clients) -> None:
    """Raise `Conflict` if the keys clearly will not fit. `clients` covers the responding nodes."""
    if not decision.moves:
        return
    census = await take_census(clients)
    targets = {move.target for move in decision.moves}
    settings = {name: _memory_settings(name, ctx, census) for name in targets}
    limits = {name: _limit(settings[name], cluster) for name in targets}
    limits = {name: limit for name, limit in limits.items() if limit}
    if not limits:
        return
    moving = [pair for move in decision.moves for pair in move.slots]
    giving = [name for name, stock in leaders(census).items() if stock.usage.keys and common(stock.slots, moving)]
    found = list(overflows(decision.layout, limits, census, await _count_keys(giving, census, clients)))
    if found:
        raise _refusal(found, settings[found[0].node], cluster)


def _memory_settings(name: str, ctx: OperationContext[D], census: KeyspaceStats) -> dict[str, str]:
    """Return a node's `MEMORY_SETTINGS` during migration: the recorded ones if it is new or has an injected fault."""
    stock = census.get(name)
    if stock is not None and ctx.state.explained_settings(name).isdisjoint(MEMORY_SETTINGS):
        return {"maxmemory": str(stock.limit), "maxmemory-policy": stock.policy}
    if isinstance(ctx.deployment, ManagedDeployment):
        return as_servers_read(ctx.deployment.spec.settings)
    return {}


def _limit(settings: dict[str, str], cluster: Deployment) -> int:
    """Return a server's memory limit in bytes: the lower of `maxmemory` and its container's. 0 means unlimited."""
    limits = [int(settings.get("maxmemory", 0))]
    if isinstance(cluster, ManagedDeployment) and cluster.spec.memory:
        limits.append(memory_bytes(cluster.spec.memory))
    return min(filter(None, limits), default=0)


async def _count_keys(names: Collection[str], census: KeyspaceStats, clients: Clients) -> KeyCounts:
    counts: dict[int, int] = {}
    for name in names:
        slots = sorted(expand(census[name].slots))
        questions = [("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in slots]
        replies = await clients.run_raw(name, *questions, within=_COUNT_SECONDS)
        counts |= {slot: reply for slot, reply in zip(slots, replies, strict=True) if isinstance(reply, int)}
    return counts


def _refusal(found: Sequence[Overflow], settings: dict[str, str], cluster: Deployment) -> Conflict:
    first = found[0]
    enough = int(max(each.needed for each in found) * _HEADROOM) // MEGABYTE + 1
    raise_limit = f"first raise the limit: `{raise_limit_command(cluster, f'{enough}mb')}`"
    if first.limit != int(settings.get("maxmemory", 0)):
        effect = "its container would be killed"
        hint = "keep more primaries, or delete keys"
    elif settings.get("maxmemory-policy", "noeviction") == "noeviction":
        effect = "the move would stop halfway"
        hint = raise_limit
    else:
        effect = "it would evict keys"
        hint = f"{raise_limit}; or go ahead with --allow-eviction"
    return Conflict(
        f"the keys will not fit into the memory of {first.node}: {effect}",
        code="no-room",
        nodes={each.node: _numbers(each) for each in found},
        hint=hint,
    )


def _numbers(overflow: Overflow) -> str:
    needs = f"needs about {megabytes(overflow.needed)} for {plural(overflow.keys, 'key')}"
    return f"{needs}, and may use {megabytes(overflow.limit)}"


def raise_limit_command(cluster: Deployment, limit: str) -> str:
    return _set_everywhere(cluster, "maxmemory", limit)


def _set_everywhere(cluster: Deployment, key: str, value: str) -> str:
    """Return the command that changes a setting on all nodes."""
    if isinstance(cluster, ManagedDeployment):
        return set_command(cluster.name, {key: value})
    login = cluster.access.credentials.flags
    return shlex.join(["valkey-bootstrap", "call", "-c", cluster.name, *login, "CONFIG", "SET", key, value])
