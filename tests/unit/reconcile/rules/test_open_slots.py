"""What happens to half-migrated slots while a node that may have their keys is unresponsive."""

from __future__ import annotations

from dataclasses import replace

from tests.support.simulated_formation import healthy_views
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.rules.open_slots import MarkStable, StuckSlot, plan_slot_repairs
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, View

PLAN = build_plan(ClusterSpec(nodes=3, replicas=0), Site.assumed())
OWNER, TARGET, _ = (node.name for node in PLAN.nodes)
SLOT = 5


def half_moved(node: str, direction: str) -> dict[str, View]:
    """A cluster in which one node shows the slot as open."""
    views = healthy_views(PLAN)
    view, other = views[node], views[TARGET if node == OWNER else OWNER]
    assert isinstance(view, NodeView)
    assert isinstance(other, NodeView)
    opened = replace(view.myself, open_slots=(f"[{SLOT}-{direction}-{other.id}]",))
    return {**views, node: replace(view, peers={**view.peers, view.id: opened})}


def test_a_slot_is_not_claimed_while_its_owner_may_come_back() -> None:
    views = half_moved(TARGET, "<")
    assert plan_slot_repairs(views, {}) == (MarkStable(SLOT, TARGET, OWNER),)
    for name, view in views.items():
        assert isinstance(view, NodeView)
        peers = {key: replace(peer, slots=()) if key == owner_id(views) else peer for key, peer in view.peers.items()}
        views[name] = replace(view, peers=peers)
    (stuck,) = plan_slot_repairs({**views, OWNER: PollFailure("is gone")}, {})
    assert isinstance(stuck, StuckSlot)
    assert stuck.needs_unresponsive


def owner_id(views: dict[str, View]) -> str:
    view = views[OWNER]
    assert isinstance(view, NodeView)
    return view.id


def test_a_move_to_a_node_that_does_not_respond_stays_open() -> None:
    views = half_moved(OWNER, ">")
    (stuck,) = plan_slot_repairs({**views, TARGET: PollFailure("is gone")}, {})
    assert isinstance(stuck, StuckSlot), "clients may have written new keys at the target"
    assert stuck.needs_unresponsive
    del views[TARGET]
    assert plan_slot_repairs(views, {}) == (MarkStable(SLOT, OWNER, OWNER),), (
        "every node answers, so the target was removed"
    )
