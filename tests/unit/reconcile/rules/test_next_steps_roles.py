"""A goal with a fixed layout restores the planned roles: by failovers, one at a time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.simulated_formation import settle
from tests.support.step_simulation import run_step, simulation_of
from valkey_bootstrap import ClusterSpec, Site
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.layout import Shard, make_layout
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile.rules.commands import Failover, Replicate, Step, TakeOver
from valkey_bootstrap.reconcile.rules.convergence import check_converged
from valkey_bootstrap.reconcile.rules.next_steps import Goal, NextSteps, may_forget_leaving, next_steps
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, View, Views
from valkey_bootstrap.testing.simulation import Simulation


def formed(nodes: int = 7, replicas: int = 1) -> tuple[Plan, Simulation]:
    spec = ClusterSpec(nodes=nodes, replicas=replicas, runtime="process")
    plan = build_plan(spec, Site.assumed(spec))
    simulation = simulation_of(plan.nodes)
    settle(plan, simulation)
    return plan, simulation


def role_steps(plan: Plan, views: Views) -> tuple[Step, ...]:
    return next_steps(Goal(plan.nodes, plan.layout), views).steps


def restore_roles(plan: Plan, simulation: Simulation) -> int:
    """Run the steps until all nodes have their planned roles. Return the number of rounds."""
    for rounds in range(20):
        views = simulation.views()
        steps = role_steps(plan, views)
        if not steps:
            report = check_converged(views)
            assert report.healthy, report.issues
            assert report.layout == plan.layout
            return rounds
        assert sum(isinstance(step, Failover) for step in steps) <= 1
        for step in steps:
            run_step(simulation, step)
        simulation.gossip()
    pytest.fail("it never ended")


def successor(plan: Plan, primary: str) -> str:
    return next(node.name for node in plan.nodes if node.primary == primary)


def test_nothing_is_done_if_all_have_their_planned_roles() -> None:
    plan, simulation = formed()
    assert role_steps(plan, simulation.views()) == ()


@pytest.mark.parametrize("count", [1, 2, 3])
def test_every_primary_regains_its_role(count: int) -> None:
    plan, simulation = formed()
    for node in plan.primaries[:count]:
        simulation.fail_over(successor(plan, node.name))
    simulation.gossip()
    assert check_converged(simulation.views()).layout != plan.layout
    assert restore_roles(plan, simulation) == count


def test_a_replica_that_moved_replicates_its_own_primary_again() -> None:
    plan, simulation = formed()
    one, other = plan.primaries[:2]
    simulation.replicate(successor(plan, one.name), simulation.nodes[other.name].id)
    simulation.gossip()
    steps = role_steps(plan, simulation.views())
    assert steps == (Replicate(successor(plan, one.name), one.name, simulation.nodes[one.name].id),)


def test_a_replica_that_is_primary_of_another_shard_is_replaced_there_first() -> None:
    plan, simulation = formed()
    one, other = plan.primaries[:2]
    # The replica of the first primary replaces the second primary.
    foreign = successor(plan, one.name)
    simulation.replicate(foreign, simulation.nodes[other.name].id)
    simulation.gossip()
    simulation.fail_over(foreign)
    simulation.gossip()
    assert role_steps(plan, simulation.views()) == (Failover(other.name),)
    simulation.take_over(other.name)
    simulation.gossip()
    assert role_steps(plan, simulation.views()) == (Replicate(foreign, one.name, simulation.nodes[one.name].id),)


def test_a_planned_primary_that_does_not_run_gets_no_command() -> None:
    plan, simulation = formed(2)
    first, second = plan.nodes
    assert second.primary == first.name
    simulation.fail_over(second.name)
    simulation.gossip()
    simulation.set_up(first.name, up=False)
    assert role_steps(plan, simulation.views()) == ()


# A replica replaces a dead primary.


def forced(plan: Plan, views: Views, *, absent: bool = True) -> NextSteps:
    """Decide the next steps if the first primary is dead, and its replica must be promoted."""
    first, *others = plan.nodes
    primary = successor(plan, first.name)
    layout = make_layout(
        Shard(primary, shard.slots) if shard.primary == first.name else shard for shard in plan.layout.shards
    )
    there = {name: view for name, view in views.items() if name != first.name}
    return next_steps(Goal(others, layout, absent=[first] if absent else []), there)


@pytest.mark.parametrize(("nodes", "elected"), [(2, False), (4, False), (6, True)])
def test_the_others_elect_the_replica_of_a_dead_primary_where_they_can(nodes: int, elected: bool) -> None:
    plan, simulation = formed(nodes)
    first = plan.nodes[0].name
    simulation.set_up(first, up=False)
    replica = successor(plan, first)
    assert forced(plan, simulation.views(), absent=False) == NextSteps(
        waiting_for=f"the primary of {replica} does not respond"
    )
    (step,) = forced(plan, simulation.views()).steps
    assert step == (Failover(replica, forced=True) if elected else TakeOver(replica))
    run_step(simulation, step)
    assert forced(plan, simulation.views()).done, "the dead primary is not forgotten"


@pytest.mark.parametrize("link", ["up", "down"])
def test_a_primary_that_other_nodes_reach_is_not_replaced_by_force(link: str) -> None:
    plan, simulation = formed(6)
    views, replica = dict(simulation.views()), successor(plan, plan.nodes[0].name)
    view = views[replica]
    assert isinstance(view, NodeView)
    views[replica] = replace(view, link=link)
    reason = f"not every node has noticed that the primary of {replica} is gone"
    assert forced(plan, views) == NextSteps(waiting_for=reason)


def test_a_replica_waits_until_it_replicates_the_one_that_was_promoted_first() -> None:
    plan, simulation = formed(6)
    first = plan.nodes[0].name
    simulation.set_up(first, up=False)
    views = dict(simulation.views())
    simulation.fail_over(successor(plan, first))
    views["valkey1"] = simulation.view("valkey1")  # It was polled a moment later than the others.
    assert "another node took over" in forced(plan, views).waiting_for


def test_a_primary_that_a_single_node_suspects_is_not_replaced_by_force() -> None:
    plan, simulation = formed(6)
    first, replica = plan.nodes[0].name, successor(plan, plan.nodes[0].name)
    reaching = dict(simulation.views())
    simulation.set_up(first, up=False)
    views = {**simulation.views(), "valkey1": reaching["valkey1"]}
    assert forced(plan, views) == NextSteps(
        waiting_for=f"not every node has noticed that the primary of {replica} is gone"
    )


def test_a_node_that_never_heard_of_the_slots_of_a_dead_primary_is_not_a_witness() -> None:
    plan, simulation = formed(6)
    first = plan.nodes[0].name
    simulation.set_up(first, up=False)
    views = dict(simulation.views())
    newer = views["valkey1"]
    assert isinstance(newer, NodeView)
    dead = simulation.nodes[first].id
    views["valkey1"] = replace(newer, peers={**newer.peers, dead: replace(newer.peers[dead], slots=())})
    assert forced(plan, views).steps == (Failover(successor(plan, first), forced=True),)


def test_a_replica_keeps_the_last_copy_of_a_primary_that_is_not_among_the_nodes() -> None:
    """The user may have named only some nodes of the cluster."""
    plan, simulation = formed(6)
    first, replica = plan.nodes[0].name, successor(plan, plan.nodes[0].name)
    simulation.set_up(first, up=False)
    _, second, third = plan.layout.shards
    layout = make_layout([Shard(second.primary, second.slots, (*second.replicas, replica)), third])
    views = {name: view for name, view in simulation.views().items() if name != first}
    todo = next_steps(Goal([node for node in plan.nodes if node.name != first], layout), views)
    assert replica not in {step.node for step in todo.steps}


def test_a_node_with_keys_does_not_become_a_replica() -> None:
    plan, simulation = formed(6)
    replica = successor(plan, plan.nodes[0].name)
    simulation.lose(replica)
    simulation.put(replica, "key", "value")
    for _ in range(3):
        steps = next_steps(Goal(plan.nodes), simulation.views()).steps
        assert not any(isinstance(step, Replicate) for step in steps)
        for step in steps:
            run_step(simulation, step)


def test_a_node_that_others_reach_is_not_given_up() -> None:
    plan, simulation = formed(3, 0)
    gone, *others = plan.nodes
    views: dict[str, View] = {**simulation.views(), gone.name: PollFailure("does not respond in time")}
    shards = [shard for shard in plan.layout.shards if shard.primary != gone.name]
    first = replace(shards[0], slots=(*plan.layout.shards[0].slots, *shards[0].slots))
    goal = Goal(others, make_layout([first, *shards[1:]]), leaving=[gone], abandoned=frozenset({gone.name}))
    assert next_steps(goal, views) == NextSteps(waiting_for=f"not every node has noticed that {gone.name} is gone")


def test_nodes_leave_only_when_all_others_agree() -> None:
    plan, simulation = formed()
    leaving = plan.nodes[-1]
    goal = Goal(plan.nodes[:-1], leaving=[leaving])
    views = dict(simulation.views())
    assert may_forget_leaving(goal, check_converged(views), views)
    one = views["valkey0"]
    assert isinstance(one, NodeView)
    other = simulation.nodes["valkey1"].id
    views["valkey0"] = replace(one, peers={**one.peers, other: replace(one.peers[other], slots=())})
    assert not may_forget_leaving(goal, check_converged(views), views)
