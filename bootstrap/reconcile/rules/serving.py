"""Judges whether clients can write to every slot now. Lost replicas do not matter for that."""

from __future__ import annotations

from collections.abc import Mapping

from valkey_bootstrap.planning.slots import expand, gaps, slots_text
from valkey_bootstrap.reconcile.rules.convergence import unowned
from valkey_bootstrap.reconcile.rules.views import NO_NAME, NodeView, Views, nameless, responding_servers


def unserved(views: Views, refused: Mapping[str, str], before: Views | None = None) -> str:
    """Return why some slots take no writes, "" if every slot has a primary that accepts them. See `refused_writes`.

    If there was a poll `before`, slots that are `changing_hands` only count if they had no owner then, either.
    """
    if refused:
        name, reason = next(iter(refused.items()))
        return f"{name} refuses writes: {reason}"
    answers = responding_servers(views)
    nodes = [view for view in answers.values() if view.myself.role == "primary" and view.state == "ok"]
    # One that has moved reports ok for a while, and sends clients to the old addresses of the others.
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
    """Return the slots that no node claims, although every owner that the nodes show for them works.

    Nodes are not polled at the same moment. In a move or a failover, the new owner may have answered before it got such
    a slot, and the old one after it gave the slot away. No client notices that.
    """
    unclaimed = unowned(nodes)
    if not unclaimed:
        return unclaimed
    working = {view.id for view in nodes.values() if view.state == "ok"}
    lines = [peer for view in nodes.values() for peer in view.peers.values()]
    of_working = expand({pair for peer in lines if peer.id in working for pair in peer.slots})
    of_others = expand({pair for peer in lines if peer.id not in working for pair in peer.slots})
    return unclaimed & (of_working - of_others)
