"""Injects a fault into a managed cluster, and returns once it has taken effect.

`state/fault_kinds.py` defines what each fault does to its nodes. This module contains the steps that all faults share.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.errors import Conflict, UsageError
from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.operations.context import ManagedContext, begin_operation
from valkey_bootstrap.operations.drivers.dispatch import driver_for
from valkey_bootstrap.operations.lookup.find import find_node
from valkey_bootstrap.operations.nodes.availability_warnings import (
    replicas_left,
    warn_of_no_takeover,
    warn_of_refused_writes,
)
from valkey_bootstrap.operations.observe.polling import poll_until
from valkey_bootstrap.operations.state.fault_kinds import KINDS, FaultKind, FaultTargets
from valkey_bootstrap.operations.state.table import Intent
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment, managed
from valkey_bootstrap.reconcile.rules.manual_failover import owner_of
from valkey_bootstrap.reconcile.rules.topology import current_layout
from valkey_bootstrap.reconcile.rules.views import Views, responding_nodes, responding_servers
from valkey_bootstrap.runtimes.stored_state import BeforeFaults, FaultName, InjectedFault, StoredState

COPY_SECONDS = 1.0
"""How long replicas get to catch up with the writes that their primary had when the fault was requested."""


@dataclass(frozen=True, slots=True)
class Fault:
    """An injected fault.

    Args:
        kind: the name of the command that injects it, such as ``kill``.
        nodes: the names of the affected nodes.
        successors: affected primary -> the replica that was promoted. Empty if the call did not wait for failover.
        seconds: how long the fault took to take effect.
    """

    kind: str
    nodes: tuple[str, ...]
    successors: Mapping[str, str]
    seconds: float

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        return {
            "format_version": FORMAT_VERSION,
            "kind": self.kind,
            "nodes": list(self.nodes),
            "successors": self.successors,
            "seconds": round(self.seconds, 3),
        }


@dataclass(frozen=True, slots=True)
class FaultRequest:
    """A request to inject a fault.

    Args:
        kind: the name of the command that injects it.
        nodes: the target nodes, as the user specified them.
        key: a key whose primary is the target, as an alternative to `nodes`.
        wait: whether to wait until replicas of the lost primaries are promoted.
        timeout: the maximum number of seconds to wait.
    """

    kind: FaultName
    nodes: Sequence[str | int]
    key: str | bytes | None
    wait: bool
    timeout: float


async def cause(deployment: Deployment, request: FaultRequest, reporter: Reporter) -> Fault:
    """Inject a fault and, if requested, wait for it to take effect."""
    own = managed(deployment, f"{request.kind} them")
    async with begin_operation(own, Intent(request.kind), reporter, timeout=request.timeout) as ctx:
        cluster = ctx.deployment
        # Skip nodes that earlier faults made unresponsive, or every poll would wait for them.
        clients = ctx.all_clients.only(cluster.record.running - ctx.state.lost_nodes)
        kind = KINDS[request.kind](cluster, clients)

        driver = driver_for(cluster)
        _refuse_unclear_nodes(cluster, request)
        kind.check()
        victims = await _find_victims(cluster, request, clients)
        lost_primaries = victims.primaries if kind.loses_nodes else []
        if request.wait and lost_primaries:
            driver.require_successor(ctx, victims)
        if kind.loses_nodes:
            await _warn_of_settings(victims, lost_primaries, clients, reporter)
            await driver.persist_roles(ctx)

        names = listing(victims.names)
        successors: Mapping[str, str] = {}
        with reporter.phase("fault", f"Breaking {names}", f"{names}: {kind.effect}") as phase:
            await run_concurrently(
                partial(_secure_last_writes, name, victims, clients, phase) for name in lost_primaries
            )
            await _record_and_cause(ctx, request, kind, victims)
            if request.wait and kind.loses_nodes:
                successors = await driver.await_failover(ctx.for_step(), kind, victims, partial(phase.progress, 0))
        return Fault(request.kind, tuple(victims.names), successors, reporter.elapsed)


# Selecting the target nodes.


def _refuse_unclear_nodes(cluster: ManagedDeployment, request: FaultRequest) -> None:
    """Raise `UsageError` unless the request has either nodes or a key. `hold-slot` needs a key to pick the slot."""
    has_key = request.key is not None
    has_nodes = bool(request.nodes)
    if request.kind == "hold-slot":
        clear = has_key and not has_nodes
        hint = "give --key KEY"
    else:
        clear = (has_key or has_nodes) and not (has_key and has_nodes)
        hint = f"give --key KEY, or nodes: {listing(cluster.names, 12)}"
    if not clear:
        raise UsageError(f"`{request.kind}` does not know which node is meant", hint=hint)


async def _find_victims(cluster: ManagedDeployment, request: FaultRequest, clients: Clients) -> FaultTargets:
    answering = responding_nodes(await clients.poll_patiently())
    if request.key is not None:
        slot = key_slot(request.key)
        return FaultTargets([owner_of(slot, answering)], slot, answering)
    names = [(await find_node(cluster, ref)).name for ref in request.nodes]
    silent = [name for name in names if name not in answering]
    if silent:
        hint = f"bring it back first: {cluster.command('heal')}"
        raise Conflict(f"{listing(silent)} does not answer already", code="not-healthy", hint=hint)
    return FaultTargets(names, None, answering)


# Before the fault.


async def _warn_of_settings(
    victims: FaultTargets, primaries: Sequence[str], clients: Clients, reporter: Reporter
) -> None:
    """Warn about settings that prevent the cluster from working without the target nodes."""
    servers = responding_servers(victims.all_views)
    layout = current_layout(servers)
    answering = clients.only(servers)
    await warn_of_refused_writes(replicas_left(layout, victims.names), "during this fault", answering, reporter)
    successors = {name for shard in layout.shards if shard.primary in primaries for name in shard.replicas}
    await warn_of_no_takeover(clients.only(successors.difference(victims.names)), reporter)


async def _secure_last_writes(name: str, victims: FaultTargets, clients: Clients, phase: PhaseReporter) -> None:
    """Wait up to `CATCH_UP_SECONDS` for a primary's replicas to get its last writes. Warn if none confirms them.

    Only replicas that just responded are polled, because an unresponsive node would use up the time.
    """
    primary = victims.all_views[name]
    replicas = {other: view for other, view in victims.all_views.items() if view.primary == primary.id}

    def behind(views: Views) -> list[str]:
        latest = replicas | responding_servers(views)
        return [other for other, view in latest.items() if view.offset < primary.offset]

    def missing_writes(views: Views) -> str:
        late = behind(views)
        return f"{listing(late)} has not received all writes" if late else ""

    last = await poll_until(clients.only(replicas), missing_writes, COPY_SECONDS, partial(phase.progress, 0))
    confirmed = replicas.keys() - behind(last.views)
    # This also counts unresponsive replicas.
    has_replica = bool(replicas) or any(peer.primary == primary.id for peer in primary.peers.values())
    if has_replica and not confirmed:
        phase.reporter.warn(f"no replica of {name} has confirmed its last writes: they may be lost")


# The fault itself.


async def _record_and_cause(ctx: ManagedContext, request: FaultRequest, kind: FaultKind, victims: FaultTargets) -> None:
    """Record the fault before injecting it, so that `heal` finds it no matter how this command exits."""
    without_fault = ctx.stored
    undo = await kind.settings_to_restore(victims)
    fault = InjectedFault(request.kind, tuple(victims.names), time.time(), undo)
    await ctx.record(_with_fault(without_fault, fault, victims))
    try:
        await kind.cause(victims)
    except UsageError:
        # The fault is impossible here, and nothing was changed.
        await ctx.record(without_fault)
        raise


def _with_fault(stored: StoredState, fault: InjectedFault, victims: FaultTargets) -> StoredState:
    """Return the state with one more fault, and with what `heal` has to restore."""
    before = stored.before_faults
    if not stored.faults:
        shards = current_layout(responding_servers(victims.all_views)).shards
        before = BeforeFaults({shard.primary: shard.replicas for shard in shards})
    if fault.kind == "hold-slot":
        assert victims.slot is not None, "it is refused without a key"
        # If the slot is already held, keep its original owner as the one to restore.
        before = replace(before, owners={victims.slot: victims.names[0], **before.owners})
    return replace(stored, faults=(*stored.faults, fault), before_faults=before)
