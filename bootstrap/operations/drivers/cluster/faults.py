"""Checks that a cluster can survive the loss of some nodes, promotes their replicas, and waits for the failover."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial

from valkey_bootstrap.errors import Conflict, NotConverged
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.cluster.config_epochs import bump_config_epochs
from valkey_bootstrap.operations.observe.polling import ProgressCallback, poll_until
from valkey_bootstrap.operations.state.fault_kinds import FaultKind, FaultTargets
from valkey_bootstrap.planning.slots import common
from valkey_bootstrap.reconcile.loop import run_steps
from valkey_bootstrap.reconcile.rules.commands import TakeOver
from valkey_bootstrap.reconcile.rules.manual_failover import find_slot_owner
from valkey_bootstrap.reconcile.rules.slot_claims import SlotClaim
from valkey_bootstrap.reconcile.rules.topology import freshest_replica, unclaimed_slots
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, responding_servers
from valkey_bootstrap.text import listing


def require_successor(names: Collection[str], nodes: Mapping[str, NodeView], *, by_election: bool = True) -> None:
    """Raise `Conflict` unless each primary among the named nodes has a replica that can be promoted."""
    hint = "to make its slots temporarily unavailable, add --no-wait"
    survivors = [view for name, view in nodes.items() if name not in names]
    replicated_ids = {view.primary for view in survivors if view.link == "up"}
    for name in names:
        if nodes[name].slots and nodes[name].id not in replicated_ids:
            raise Conflict(f"{name} has no replica that could take over", code="no-successor", hint=hint)
    if not by_election:
        return

    # At least one replica survives, or the loop above would have raised. It also knows the primaries lost to earlier
    # faults, which count towards the total but cannot vote.
    primaries = sum(bool(peer.slots) for peer in survivors[0].peers.values())
    voters = sum(bool(view.slots) for view in survivors)
    if voters <= primaries / 2:
        votes = f"an election needs a majority of primaries, but only {voters} of {primaries} would be left"
        hint = f"to skip the election, use `kill` or `freeze` with --promote; or {hint}"
        raise Conflict(f"no replica can take over: {votes}", code="no-successor", hint=hint)


async def promote_successors(ctx: ManagedContext, targets: FaultTargets, on_progress: ProgressCallback) -> None:
    """Promote the most current replica of each lost primary with `CLUSTER FAILOVER TAKEOVER`.

    `FORCE` would need a majority of the primaries. On Redis 7.0, it also reuses the epoch of a recent election, so that
    the other nodes ignore the result.
    """
    survivors = ctx.clients.only(targets.survivors)
    # One at a time: concurrent takeovers would choose the same config epoch.
    for name in targets.primaries:
        lost = targets.all_views[name]
        nodes = responding_servers(await survivors.poll_with_retries())
        replicas = [replica for replica, view in nodes.items() if view.primary == lost.id]
        # With a very short node timeout, an election may have been faster.
        if replicas and common(lost.slots, unclaimed_slots(nodes)):
            await run_steps(survivors, ctx.reporter, [TakeOver(freshest_replica(replicas, nodes))])
            await bump_config_epochs([SlotClaim(lost.slots, lost.epoch)], survivors, ctx.reporter)
        await _wait(ctx, survivors.names, partial(_describe_stale_owner, {name: lost.id}), on_progress)


async def await_failover(
    ctx: ManagedContext, kind: FaultKind, targets: FaultTargets, on_progress: ProgressCallback
) -> dict[str, str]:
    """Wait until the cluster works without the targets. Return a mapping of lost primary to successor."""
    lost_ids = {name: targets.all_views[name].id for name in targets.names}
    to_poll = targets.survivors if kind.makes_unresponsive else list(targets.all_views)
    views = await _wait(ctx, to_poll, partial(describe_pending_failover, lost_ids), on_progress)
    survivors = {name: view for name, view in responding_servers(views).items() if name not in targets.names}
    return {name: _find_successor(targets.all_views[name], survivors) for name in targets.primaries}


async def _wait(
    ctx: ManagedContext, names: Collection[str], find_missing: Callable[[Views], str], on_progress: ProgressCallback
) -> Views:
    result = await poll_until(ctx.clients.only(names), find_missing, ctx.deadline.remaining, on_progress)
    if result.missing:
        hint = f"undo it: {ctx.deployment.command('heal')}; or allow more time with --timeout"
        raise NotConverged(f"after {ctx.timeout:g} s, {result.missing}", hint=hint)
    return result.views


def describe_pending_failover(lost_ids: Mapping[str, str], views: Views) -> str:
    """Return why the failover from the lost nodes (name -> id) is incomplete, or "" if it is complete.

    All other nodes must serve clients, and redirect none to a lost node. A lost node that still responds must refuse
    clients.
    """
    for name, view in views.items():
        if not isinstance(view, NodeView):
            return f"{name} does not respond"
        if name in lost_ids:
            if view.state == "ok":
                return f"{name} is still serving clients"
            continue
        stale_owner = _describe_stale_owner(lost_ids, {name: view})
        if stale_owner:
            return stale_owner
        if view.state != "ok":
            return f"{name} is not serving clients"
    return ""


def _describe_stale_owner(lost_ids: Mapping[str, str], views: Views) -> str:
    """Describe a node that still shows a lost node as the owner of slots, or return ""."""
    for name, view in responding_servers(views).items():
        owners = {peer.id for peer in view.peers.values() if peer.slots}
        still_primary = [lost for lost, node_id in lost_ids.items() if node_id in owners]
        if still_primary:
            return f"no replica has taken over from {listing(still_primary)} yet, according to {name}"
    return ""


def _find_successor(primary: NodeView, survivors: Mapping[str, NodeView]) -> str:
    """Return the node that now owns the slots of a lost primary."""
    first_slot, _ = primary.slots[0]
    return find_slot_owner(first_slot, survivors)
