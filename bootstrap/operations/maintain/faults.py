"""Causes faults in a managed cluster on purpose, and heals it. Both return when their effect is there."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import anyio

from valkey_bootstrap.concurrency import together
from valkey_bootstrap.errors import Conflict, NotConverged, UsageError
from valkey_bootstrap.events import Observer, Reporter
from valkey_bootstrap.operations.forming.plans import plan_again, refuse_unfinished
from valkey_bootstrap.operations.lifecycle.start import start
from valkey_bootstrap.operations.lookup.find import find_node
from valkey_bootstrap.operations.maintain.restart import Rolling
from valkey_bootstrap.operations.observe.status import Status, make_status
from valkey_bootstrap.operations.state.fault_log import (
    EFFECTS,
    LOSES_NODES,
    Caused,
    Damage,
    Kind,
    read_damage,
    store_damage,
)
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.slots import common, key_slot
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, Managed, managed
from valkey_bootstrap.reconcile.loop import poll_seconds
from valkey_bootstrap.reconcile.probe import refused_writes
from valkey_bootstrap.reconcile.rules.next_steps import Goal
from valkey_bootstrap.reconcile.rules.topology import current_layout
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, seen
from valkey_bootstrap.reconcile.tuning import fast_window, in_use, own_window, read_settings
from valkey_bootstrap.runtimes.base import Action

if TYPE_CHECKING:
    from valkey_bootstrap.runtimes.engine.runtime import EngineRuntime

COPY_SECONDS = 1.0
"""How long replicas get for the writes that their primary had when the fault was asked for."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that was caused on purpose.

    Args:
        kind: the name of the command that causes it, such as ``kill``.
        nodes: the names of the nodes that have it.
        successors: each of these primaries -> the replica that has taken over. Empty if that was not waited for.
        seconds: how long it took until its effect was there.
    """

    kind: str
    nodes: tuple[str, ...]
    successors: Mapping[str, str]
    seconds: float

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        found = {"kind": self.kind, "nodes": list(self.nodes), "successors": self.successors}
        return {"format_version": FORMAT_VERSION, **found, "seconds": round(self.seconds, 3)}


@dataclass(frozen=True, slots=True)
class Victims:
    """The nodes for a fault: named ones, or the primary of a key."""

    refs: Sequence[str | int]
    key: str | bytes | None


async def cause(
    deployment: Deployment, kind: Kind, victims: Victims, reporter: Reporter, *, wait: bool, timeout: float
) -> Fault:
    """Cause a fault. It is recorded first, so that `heal` finds it however this call ends."""
    async with managed(deployment, f"{kind} them").claimed() as cluster, cluster.clients() as everyone:
        refuse_unfinished(cluster.record)
        _refuse_impossible(cluster, kind, victims)
        damage = await read_damage(cluster.runtime, cluster.name)
        # Each poll would wait for the nodes that earlier faults have made silent.
        clients = everyone.only(cluster.record.running - damage.lost)
        nodes = seen(await clients.poll_patiently())
        names = [(await find_node(cluster, ref)).name for ref in victims.refs] or [_owner(victims.key or "", nodes)]
        if silent := [name for name in names if name not in nodes]:
            hint = f"bring it back first: {cluster.command('heal')}"
            raise Conflict(f"{listing(silent)} does not answer already", code="not-healthy", hint=hint)
        lost_primaries = {name: nodes[name] for name in names if nodes[name].myself.slots and kind in LOSES_NODES}
        leaders = lost_primaries if wait else {}
        if leaders:
            refuse_without_successor(names, nodes)
        if not damage.faults:
            damage = Damage(shards={shard.primary: [*shard.replicas] for shard in current_layout(nodes).shards})
        if kind == "hold-slot" and sum(bool(view.myself.slots) for view in nodes.values()) < 2:
            raise UsageError("a slot can only move if there are two primaries", code="fault-impossible")
        fault = Caused(kind, names, time.time())
        for name in names if kind == "fill-memory" else ():
            fault.undo[name] = await read_settings(name, clients, ("maxmemory", "maxmemory-policy")) or {}
        held = {str(key_slot(victims.key or "")): names[0]} if kind == "hold-slot" else {}
        damage = replace(damage, faults=[*damage.faults, fault], owners=held | damage.owners)

        with reporter.phase("fault", f"Breaking {listing(names)}", f"{listing(names)}: {EFFECTS[kind]}") as phase:
            await together(
                partial(_secure_last_writes, name, nodes, clients, phase.progress, reporter) for name in lost_primaries
            )
            await store_damage(cluster.runtime, cluster.name, damage)
            try:
                await _inflict(cluster, clients, fault, nodes, victims.key or "")
            except UsageError:
                await store_damage(cluster.runtime, cluster.name, replace(damage, faults=damage.faults[:-1]))
                raise
            watched = clients.only(nodes.keys() - ({*names} if kind != "partition" else set()))
            if wait and kind in LOSES_NODES:
                lost = {name: nodes[name].id for name in names}
                views, missing = await _poll_until(
                    watched, lambda now: missing_effect(lost, now), phase.progress, timeout
                )
                if missing:
                    hint = f"undo it: {cluster.command('heal')}; or allow more time with --timeout"
                    raise NotConverged(f"after {timeout:g} s, {missing}", hint=hint)
                nodes = {name: view for name, view in seen(views).items() if name not in names}
        successors = {name: _owner_of(view.myself.slots[0][0], nodes) for name, view in leaders.items()}
        return Fault(kind, tuple(names), successors, reporter.elapsed)


def _refuse_impossible(cluster: Managed, kind: Kind, victims: Victims) -> None:
    if bool(victims.refs) == (victims.key is not None) or (kind == "hold-slot" and victims.refs):
        hint = (
            "give --key KEY"
            if kind == "hold-slot"
            else f"give --key KEY, or nodes: {listing([*cluster.addresses], 12)}"
        )
        raise UsageError(f"`{kind}` does not know which node is meant", hint=hint)
    announced = cluster.record.announcement
    if kind in ("cut", "partition") and (announced is None or announced.strategy in ("gateway", "host-name")):
        reason = (
            "these nodes share the network of this machine"
            if announced is None
            else "these nodes meet at ports of this machine"
        )
        raise UsageError(
            f"`{kind}` needs containers that reach each other at addresses of their own: {reason}",
            code="fault-impossible",
            hint="use `freeze`, which the other nodes cannot tell from a cut",
        )


def _owner(key: str | bytes, nodes: Mapping[str, NodeView]) -> str:
    return _owner_of(key_slot(key), nodes)


def _owner_of(slot: int, nodes: Mapping[str, NodeView]) -> str:
    for name, view in nodes.items():
        if common(view.myself.slots, [(slot, slot)]):
            return name
    raise Conflict(
        f"no node that answers has slot {slot}", code="not-healthy", hint="`valkey-bootstrap heal` undoes faults"
    )


def refuse_without_successor(names: Collection[str], nodes: Mapping[str, NodeView]) -> None:
    """Raise `Conflict` unless each of these primaries has a replica that the remaining primaries can elect."""
    hint = "to lose its slots for a while, add --no-wait"
    others = [view for name, view in nodes.items() if name not in names]
    for name in (name for name in names if nodes[name].myself.slots):
        if not any(view.myself.primary == nodes[name].id and view.link == "up" for view in others):
            raise Conflict(f"{name} has no replica that could take over", code="no-successor", hint=hint)
    primaries = sum(bool(peer.slots) for peer in others[0].peers.values())
    if 2 * (voters := sum(bool(view.myself.slots) for view in others)) <= primaries:
        message = (
            f"no replica can take over: that needs the votes of most primaries, and {voters} of {primaries} are left"
        )
        raise Conflict(message, code="no-successor", hint=hint)


async def _secure_last_writes(
    name: str, nodes: Mapping[str, NodeView], clients: Clients, tell: Callable[[int, str], None], reporter: Reporter
) -> None:
    """Let the replicas of a primary copy its last writes, and warn if none of them confirms these."""
    primary = nodes[name]
    copied = await _let_replicas_copy(clients, primary, nodes, tell)
    if not copied and _has_replica(primary):
        reporter.warn(f"no replica of {name} has confirmed its last writes: they may be lost")


async def _let_replicas_copy(
    clients: Clients, primary: NodeView, nodes: Mapping[str, NodeView], tell: Callable[[int, str], None]
) -> bool:
    """Give the replicas of a primary up to `COPY_SECONDS` for its last writes. Return whether one of them has these.

    Only its replicas that have just answered are asked, since a silent node would use up the time.
    """
    replicas = {name: view for name, view in nodes.items() if view.myself.primary == primary.id}

    def behind(views: Views) -> list[str]:
        latest = replicas | seen(views)
        return [name for name, view in latest.items() if view.offset < primary.offset]

    def missing(views: Views) -> str:
        late = behind(views)
        return f"{listing(late)} has not received all writes" if late else ""

    views, _ = await _poll_until(clients.only(replicas), missing, tell, COPY_SECONDS)
    return len(behind(views)) < len(replicas)


def _has_replica(primary: NodeView) -> bool:
    return any(peer.primary == primary.id for peer in primary.peers.values())


def missing_effect(lost: Mapping[str, str], views: Views) -> str:
    """Return what the nodes do not show yet of the loss of some of them (name -> id), "" if they show it all.

    All others must serve clients, and send none to a lost node. One that still answers must refuse them.
    """
    nodes = seen(views)
    for name in views:
        if name not in nodes:
            return f"{name} does not answer"
        if name in lost:
            if nodes[name].state == "ok":
                return f"{name} still serves clients"
        elif old := [
            other for other, node in lost.items() if node in nodes[name].peers and nodes[name].peers[node].slots
        ]:
            return f"no replica has taken over from {listing(old)}, as far as {name} knows"
        elif nodes[name].state != "ok":
            return f"{name} does not serve clients"
    return ""


async def _poll_until(
    clients: Clients, missing: Callable[[Views], str], tell: Callable[[int, str], None], seconds: float
) -> tuple[Views, str]:
    """Poll until nothing is missing, or the time is up. Return the last views, and what is missing."""
    views: Views = {}
    text = "the nodes do not answer"
    with anyio.move_on_after(seconds):
        while text := missing(views := await clients.poll()):
            tell(0, text)
            await anyio.sleep(poll_seconds(len(views)))
    return views, text


async def _inflict(
    cluster: Managed, clients: Clients, fault: Caused, nodes: Mapping[str, NodeView], key: str | bytes
) -> None:
    runtime, names = cluster.runtime, fault.nodes
    if fault.kind in ("kill", "freeze"):
        action: Action = "kill" if fault.kind == "kill" else "pause"
        await together(partial(runtime.control, cluster.name, name, action) for name in names)
    elif fault.kind in ("cut", "partition"):
        await cast("EngineRuntime", runtime).separate(cluster.record, names, together=fault.kind == "partition")
    elif fault.kind == "fill-memory":
        full = [("CONFIG", "SET", "maxmemory-policy", "noeviction"), ("CONFIG", "SET", "maxmemory", "1")]
        await clients.run_checked(dict.fromkeys(names, full))
    else:
        source, slot = names[0], str(key_slot(key))
        target = next(name for name, view in nodes.items() if view.myself.slots and name != source)
        await clients.run_checked({target: [("CLUSTER", "SETSLOT", slot, "IMPORTING", nodes[source].id)]})
        await clients.run_checked({source: [("CLUSTER", "SETSLOT", slot, "MIGRATING", nodes[target].id)]})


async def heal(deployment: Deployment, observer: Observer | None, *, timeout: float) -> Status:
    """End all faults, start what is stopped, and let the primaries from before the first fault lead again."""
    cluster, reporter = managed(deployment, "heal them"), Reporter(deployment.name, observer)
    damage = await read_damage(cluster.runtime, cluster.name)
    if damage.owners:
        await _return_slots(cluster, damage.owners, observer, timeout)
    async with cluster.claimed() as cluster, cluster.clients() as clients:
        rolling = Rolling(cluster, await plan_again(cluster, reporter), clients, reporter, timeout)
        with reporter.phase("heal", "Healing", "Healed") as phase:
            tell = partial(phase.progress, 0)
            # A primary that still has its usual settings when a node asks for its data sends it up to a second later.
            working = clients.only(cluster.record.running - damage.lost)
            async with fast_window(own_window(rolling.plan, in_use), working, reporter):
                await rolling.start(None)
                # First the nodes that come back must learn who leads: their own data is older.
                views = await rolling.settle(tell)
            if (layout := layout_before(damage.shards, now := current_layout(seen(views)))) != now:
                views = await rolling.reach(Goal(rolling.plan.nodes, layout), tell)
        await store_damage(cluster.runtime, cluster.name, Damage())
        return make_status(cluster, views, await refused_writes(clients, views, cluster.watcher))


async def _return_slots(cluster: Managed, owners: Mapping[str, str], observer: Observer | None, timeout: float) -> None:
    """Finish the moves of held slots, since both nodes may have keys of them. Then move them back."""
    from valkey_bootstrap.operations.reshape.change import reshape
    from valkey_bootstrap.operations.reshape.requests import Reshard

    layout = current_layout(seen((await start(cluster, observer, timeout=timeout)).views))
    for slot, owner in owners.items():
        if shard := layout.shard_of(owner):
            back = Reshard((shard.primary,), ((int(slot), int(slot)),), 0, ())
            await reshape(cluster, back, Reporter(cluster.name, observer), timeout=timeout)


def layout_before(shards: Mapping[str, Sequence[str]], now: Layout) -> Layout:
    """Return the present slots with the earlier primaries and replicas. If nodes have changed since, roles stay."""
    present = {name: now.shard_of(name) for name in shards}
    same = {*shards, *(name for replicas in shards.values() for name in replicas)} == {*now.nodes}
    if not same or set(present.values()) != set(now.shards) or len(shards) != len(now.shards):
        return now
    return make_layout(Shard(name, shard.slots, tuple(shards[name])) for name, shard in present.items() if shard)
