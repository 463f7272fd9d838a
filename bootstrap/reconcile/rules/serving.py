"""Checks whether clients can currently write to every slot, regardless of lost replicas."""

from __future__ import annotations

from collections.abc import Mapping

from valkey_bootstrap.planning.slots import expand, gaps, slots_text
from valkey_bootstrap.reconcile.rules.convergence import unowned
from valkey_bootstrap.reconcile.rules.views import NO_NAME, NodeView, Views, nameless, responding_servers


def unserved(views: Views, refused: Mapping[str, str], before: Views | None = None) -> str:
    """Return why some slots accept no writes, or "" if every slot has a writable primary. See `probe_writes`.

    If `before` holds an earlier poll, `slots_in_transit` count only if they had no owner in that poll either.
    """
    if refused:
        name, reason = next(iter(refused.items()))
        return f"{name} refuses writes: {reason}"
    answers = responding_servers(views)
    nodes = [view for view in answers.values() if view.myself.role == "primary" and view.state == "ok"]
    # A node whose address has changed reports ok for a while, and redirects clients to the others' old addresses.
    serving = [view.myself for view in nodes if view.links or view.alone]
    free = expand(gaps([pair for node in serving for pair in node.slots]))
    if free and before:
        free -= changing_hands(answers) - unowned(responding_servers(before))
    if free:
        return f"no primary accepts writes for {slots_text(free)}"
    lost = [name for name in nameless(answers) if answers[name].myself.slots]
    if lost:
        return f"clients of {lost[0]} are sent to the host `{NO_NAME}`"
    return ""


def changing_hands(nodes: Mapping[str, NodeView]) -> frozenset[int]:
    """Return the slots that no node claims, although every owner that the nodes show for them is healthy.

    Nodes are not polled at the same instant. During a migration or a failover, the new owner may have responded before
    it received such a slot, and the old owner after it released the slot. Clients never notice this.
    """
    unclaimed = unowned(nodes)
    if not unclaimed:
        return unclaimed
    working = {view.id for view in nodes.values() if view.state == "ok"}
    lines = [peer for view in nodes.values() for peer in view.peers.values()]
    of_working = expand({pair for peer in lines if peer.id in working for pair in peer.slots})
    of_others = expand({pair for peer in lines if peer.id not in working for pair in peer.slots})
    return unclaimed & (of_working - of_others)
