"""Nodes that know each other are introduced again if they have moved, and then get time to open their links."""

from __future__ import annotations

from dataclasses import replace

import valkey_bootstrap
from tests.support.simulated_formation import settle
from tests.support.step_simulation import simulation_of
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.loop import MEET_RETRY_SECONDS, ReconcileLoop
from valkey_bootstrap.reconcile.rules.commands import Meet
from valkey_bootstrap.reconcile.rules.next_steps import Goal, next_steps


def meet(node: str, peer: str, *, again: bool = True) -> Meet:
    return Meet(node, peer, Address("127.0.0.1", 7000), 17000, confirm=again)


def test_a_repeated_meeting_is_not_repeated_immediately(monkeypatch):
    now = 100.0
    monkeypatch.setattr("anyio.current_time", lambda: now)
    loop = ReconcileLoop(None, None, None)
    loop._record_meet_retries([meet("a", "b"), meet("a", "c", again=False)])
    wanted = [meet("a", "b"), meet("b", "a"), meet("a", "c")]
    assert loop._without_steps_in_progress(wanted) == wanted[1:]
    now += MEET_RETRY_SECONDS
    assert loop._without_steps_in_progress(wanted) == wanted


def test_two_nodes_that_have_both_moved_meet_each_other():
    plan = valkey_bootstrap.plan(nodes=2, replicas=0)
    simulation = simulation_of(plan.nodes)
    settle(plan, simulation)

    def after_the_move(view):
        old = Address("192.0.2.1", 7000)
        peers = {key: replace(peer, address=old, connected=key == view.id) for key, peer in view.peers.items()}
        return replace(view, peers=peers)

    views = {name: after_the_move(view) for name, view in simulation.views().items()}
    steps = next_steps(Goal(plan.nodes), views).steps
    assert {(step.node, step.peer) for step in steps} == {("valkey0", "valkey1"), ("valkey1", "valkey0")}
