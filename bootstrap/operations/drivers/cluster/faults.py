"""Checks that a cluster can survive the loss of some nodes, and waits for the failover."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial

from valkey_bootstrap.errors import Conflict, NotConverged
from valkey_bootstrap.operations.observe.polling import ProgressCallback, poll_until
from valkey_bootstrap.operations.state.fault_kinds import FaultKind, FaultTargets
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.rules.manual_failover import find_slot_owner
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, responding_servers


def require_successor(names: Collection[str], nodes: Mapping[str, NodeView]) -> None:
    """Raise `Conflict` unless each primary among the named nodes has a replica that the other primaries can elect."""
    hint = "to lose its slots for a while, add --no-wait"
    survivors = [view for name, view in nodes.items() if name not in names]
    replicated_ids = {view.myself.primary for view in survivors if view.link == "up"}
    for name in names:
        if nodes[name].myself.slots and nodes[name].id not in replicated_ids:
            raise Conflict(f"{name} has no replica that could take over", code="no-successor", hint=hint)

    # At least one replica survives, or the loop above would have raised. It also knows the primaries lost to earlier
    # faults, which count towards the total but cannot vote.
    witness = survivors[0]
    primaries = sum(bool(peer.slots) for peer in witness.peers.values())
    voters = sum(bool(view.myself.slots) for view in survivors)
    if voters <= primaries / 2:
        votes = f"that needs the votes of most primaries, and {voters} of {primaries} are left"
        raise Conflict(f"no replica can take over: {votes}", code="no-successor", hint=hint)


async def await_failover(
    kind: FaultKind, targets: FaultTargets, on_progress: ProgressCallback, timeout: float
) -> dict[str, str]:
    """Wait until the cluster works without the targets. Return a mapping of lost primary to successor."""
    lost_ids = {name: targets.all_views[name].id for name in targets.names}
    to_poll = set(targets.all_views)
    if kind.makes_unresponsive:
        to_poll -= set(targets.names)
    result = await poll_until(
        kind.clients.only(to_poll), partial(describe_pending_failover, lost_ids), timeout, on_progress
    )
    if result.missing:
        hint = f"undo it: {kind.cluster.command('heal')}; or allow more time with --timeout"
        raise NotConverged(f"after {timeout:g} s, {result.missing}", hint=hint)
    survivors = {name: view for name, view in responding_servers(result.views).items() if name not in targets.names}
    return {name: _find_successor(targets.all_views[name], survivors) for name in targets.primaries}


def describe_pending_failover(lost_ids: Mapping[str, str], views: Views) -> str:
    """Return why the failover from the lost nodes (name -> id) is incomplete, or "" if it is complete.

    All other nodes must serve clients, and redirect none to a lost node. A lost node that still responds must refuse
    clients.
    """
    for name, view in views.items():
        if not isinstance(view, NodeView):
            return f"{name} does not answer"
        if name in lost_ids:
            if view.state == "ok":
                return f"{name} still serves clients"
            continue
        owners = {peer.id for peer in view.peers.values() if peer.slots}
        still_primary = [lost for lost, node_id in lost_ids.items() if node_id in owners]
        if still_primary:
            return f"no replica has taken over from {listing(still_primary)} yet, as far as {name} knows"
        if view.state != "ok":
            return f"{name} does not serve clients"
    return ""


def _find_successor(primary: NodeView, survivors: Mapping[str, NodeView]) -> str:
    """Return the node that now owns the slots of a lost primary."""
    first_slot, _ = primary.myself.slots[0]
    return find_slot_owner(first_slot, survivors)
