"""The loop reaches the planned layout from any state: after each of its steps, and after the loss of any node."""

from __future__ import annotations

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from tests.support.hypothesis_examples import examples
from tests.support.simulated_formation import settle, simulate_formation
from tests.support.step_simulation import run_step, simulation_of
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.site import Host, Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.rules.commands import AddSlots, Forget, Meet, Replicate, SetEpoch, Step
from valkey_bootstrap.reconcile.rules.convergence import check_converged, describe_replica_drift
from valkey_bootstrap.reconcile.rules.next_steps import Goal, next_steps
from valkey_bootstrap.testing.simulation import Refused, Simulation

quick = examples(30)


@st.composite
def plans(draw: st.DrawFn, *, least: int = 1, most: int = 20, replicas: int = 0) -> Plan:
    share = draw(st.integers(replicas, 3))
    nodes = draw(st.integers(max(least, share + 1), most))
    return make_plan(nodes, share)


def make_plan(nodes: int, replicas: int) -> Plan:
    return build_plan(ClusterSpec(nodes=nodes, replicas=replicas), Site.assumed())


def formed(plan: Plan) -> Simulation:
    simulation = simulation_of(plan.nodes, created=True)
    settle(plan, simulation)
    return simulation


def restarted(plan: Plan, steps: tuple[Step, ...], count: int) -> Simulation:
    """Return servers on which a command was killed after its first steps. Gossip continues."""
    simulation = simulation_of(plan.nodes, created=True)
    for step in steps[:count]:
        # There is no gossip until all nodes have been told to meet. It would change nothing, and take long here.
        simulation.held = isinstance(step, Meet)
        run_step(simulation, step)
    simulation.held = False
    return simulation


def assert_formed(plan: Plan, simulation: Simulation) -> None:
    simulation.views()  # lets delayed effects happen, too
    report = check_converged(simulation.views())
    assert report.healthy, report.by_node()
    assert report.layout == plan.layout
    assert_epochs(plan, simulation)


def assert_epochs(plan: Plan, simulation: Simulation) -> None:
    epochs = [simulation.nodes[node.name].epoch for node in plan.nodes]
    assert len(set(epochs)) == len(epochs)
    assert min(epochs) >= 1
    primaries = [simulation.nodes[node.name].epoch for node in plan.primaries]
    replicas = [simulation.nodes[node.name].epoch for node in plan.replicas]
    assert max(replicas, default=0) < min(primaries)


@quick
@given(plans())
@example(make_plan(1, 0))
@example(make_plan(5, 1))
def test_every_plan_is_formed(plan: Plan) -> None:
    steps = simulate_formation(plan)
    assert steps == simulate_formation(plan)
    simulation = restarted(plan, steps, len(steps))
    assert_formed(plan, simulation)
    assert next_steps(Goal(plan.nodes), simulation.views()).steps == ()


@quick
@given(plans())
def test_epochs_come_before_any_meeting_and_meetings_before_replicas(plan: Plan) -> None:
    order = [type(step) for step in simulate_formation(plan)]
    assert order.count(SetEpoch) == len(plan.nodes)
    assert order.count(AddSlots) == len(plan.primaries)
    assert order.count(Replicate) == len(plan.replicas)
    assert Forget not in order
    last = {kind: max((at for at, each in enumerate(order) if each is kind), default=-1) for kind in set(order)}
    first = {kind: order.index(kind) for kind in set(order)}
    if Meet in first:
        assert last[SetEpoch] < first[Meet]
    if Replicate in first:
        assert last[Meet] < first[Replicate]


@pytest.mark.parametrize(("nodes", "replicas"), [(1, 0), (2, 1), (3, 0), (5, 1), (6, 1), (7, 2)])
def test_a_formation_can_be_continued_after_every_step(nodes: int, replicas: int) -> None:
    plan = make_plan(nodes, replicas)
    steps = simulate_formation(plan)
    for count in range(len(steps) + 1):
        simulation = restarted(plan, steps, count)
        settle(plan, simulation)
        assert_formed(plan, simulation)


@quick
@given(plans(), st.data())
def test_any_plan_can_be_interrupted_and_continued_several_times(plan: Plan, data: st.DataObject) -> None:
    simulation = simulation_of(plan.nodes, created=True)
    for _ in range(data.draw(st.integers(0, 4), label="interruptions")):
        steps = next_steps(Goal(plan.nodes), simulation.views()).steps
        for step in steps[: data.draw(st.integers(0, len(steps)), label="steps of the round")]:
            run_step(simulation, step)
    settle(plan, simulation)
    assert_formed(plan, simulation)


@quick
@given(plans(), st.data())
def test_the_steps_of_a_round_may_run_in_any_order_of_the_nodes(plan: Plan, data: st.DataObject) -> None:
    simulation = simulation_of(plan.nodes, created=True)
    for _ in range(6):
        steps = next_steps(Goal(plan.nodes), simulation.views()).steps
        nodes = data.draw(st.permutations(sorted({step.node for step in steps})))
        simulation.held = data.draw(st.booleans(), label="held")
        for step in [step for node in nodes for step in steps if step.node == node]:
            run_step(simulation, step)
        simulation.held = False
    assert_formed(plan, simulation)


@quick
@given(plans(most=12), st.data())
def test_late_gossip_delays_and_does_not_derail(plan: Plan, data: st.DataObject) -> None:
    simulation = simulation_of(plan.nodes, created=True)
    simulation.held = True
    names = [node.name for node in plan.nodes]
    for _ in range(data.draw(st.integers(0, 10), label="rounds")):
        for step in next_steps(Goal(plan.nodes), simulation.views()).steps:
            run_step(simulation, step)
        simulation.gossip(only=data.draw(st.sets(st.sampled_from(names)), label="reachable"))
    simulation.held = False
    settle(plan, simulation)
    assert_formed(plan, simulation)


@quick
@given(plans(), st.integers(1, 5))
def test_no_step_is_repeated_while_there_is_no_gossip(plan: Plan, rounds: int) -> None:
    simulation = simulation_of(plan.nodes, created=True)
    simulation.held = True
    taken: list[Step] = []
    for _ in range(rounds):
        steps = next_steps(Goal(plan.nodes), simulation.views()).steps
        for step in steps:
            run_step(simulation, step)
        taken += steps
    assert len(set(taken)) == len(taken)


@quick
@given(plans(least=2, replicas=1), st.data())
def test_a_replica_that_lost_its_data_is_attached_again(plan: Plan, data: st.DataObject) -> None:
    simulation = formed(plan)
    lost = data.draw(st.sampled_from(plan.replicas))
    old = simulation.nodes[lost.name].id
    simulation.lose(lost.name)
    steps = settle(plan, simulation)
    assert {step.node for step in steps if isinstance(step, Forget)} == {n.name for n in plan.nodes} - {lost.name}
    assert {step.command[-1] for step in steps if isinstance(step, Forget)} == {old}
    assert check_converged(simulation.views()).layout == plan.layout


@quick
@given(plans(least=2, replicas=1), st.data())
def test_a_primary_that_lost_its_data_replicates_its_successor(plan: Plan, data: st.DataObject) -> None:
    simulation = formed(plan)
    lost = data.draw(st.sampled_from(plan.primaries))
    successor = data.draw(st.sampled_from([node for node in plan.replicas if node.primary == lost.name]))
    simulation.set_up(lost.name, up=False)
    simulation.views()
    simulation.fail_over(successor.name)
    simulation.views()
    simulation.lose(lost.name)
    settle(plan, simulation, exact=False)
    views = simulation.views()
    layout = check_converged(views).layout
    assert layout is not None
    shard = layout.shard_of(lost.name)
    assert shard is not None
    assert (shard.primary, shard.slots) == (successor.name, lost.slots)
    assert not describe_replica_drift(layout, plan.layout)
    assert next_steps(Goal(plan.nodes), views).steps == ()


@quick
@given(plans(least=2, replicas=1), st.data())
def test_roles_that_moved_are_left_alone(plan: Plan, data: st.DataObject) -> None:
    simulation = formed(plan)
    successors = data.draw(st.lists(st.sampled_from(plan.replicas), min_size=1, unique_by=lambda node: node.primary))
    for successor in successors:
        assert successor.primary is not None
        restart = data.draw(st.booleans(), label="the old primary is down meanwhile")
        simulation.set_up(successor.primary, up=not restart)
        simulation.views()
        simulation.fail_over(successor.name)
        assert not (restart and next_steps(Goal(plan.nodes), simulation.views()).steps)
        simulation.set_up(successor.primary, up=True)
    simulation.views()
    simulation.views()
    views = simulation.views()
    report = check_converged(views)
    assert report.healthy, report.by_node()
    assert report.layout is not None
    assert {shard.primary for shard in report.layout.shards} >= {node.name for node in successors}
    assert not describe_replica_drift(report.layout, plan.layout)
    assert next_steps(Goal(plan.nodes), views).steps == ()


@quick
@given(plans(least=2), st.data())
def test_nothing_is_done_while_a_node_cannot_be_seen(plan: Plan, data: st.DataObject) -> None:
    steps = simulate_formation(plan)
    simulation = restarted(plan, steps, data.draw(st.integers(0, len(steps))))
    down = data.draw(st.sampled_from(plan.nodes)).name
    simulation.set_up(down, up=False)
    assert next_steps(Goal(plan.nodes), simulation.views()).steps == ()
    simulation.set_up(down, up=True)
    settle(plan, simulation)
    assert_formed(plan, simulation)


@quick
@given(plans(least=2), st.data())
def test_a_node_lost_on_the_way_is_taken_as_new(plan: Plan, data: st.DataObject) -> None:
    steps = simulate_formation(plan)
    simulation = restarted(plan, steps, data.draw(st.integers(0, len(steps))))
    simulation.views()
    lost = simulation.nodes[data.draw(st.sampled_from(plan.nodes)).name]
    known = [node.peers[lost.id] for node in simulation.nodes.values() if lost.id in node.peers]
    # The other servers remember the slots of a lost primary. Only its replica, or the primary itself, can serve them.
    assume(not any(peer.slots for peer in known))
    simulation.lose(lost.name)
    settle(plan, simulation)
    assert check_converged(simulation.views()).layout == plan.layout


def test_without_epochs_the_servers_never_agree() -> None:
    """The simulation must contain the trap that epochs avoid. Otherwise the tests above would prove nothing."""
    plan = make_plan(6, 1)
    simulation = simulation_of(plan.nodes, created=True)
    for step in simulate_formation(plan):
        if not isinstance(step, SetEpoch):
            try:
                run_step(simulation, step)
            except Refused as refused:
                pytest.fail(str(refused))
    for _ in range(5):
        simulation.gossip()
    assert check_converged(simulation.views()).issues_of("belief")


def test_hosts_and_zones_change_nothing_for_the_loop() -> None:
    site = Site("process", tuple(Host(f"h{n}", f"z{n % 2}") for n in range(4)), Site.assumed().server)
    plan = build_plan(ClusterSpec(nodes=11, replicas=2), site)
    assert_formed(plan, restarted(plan, simulate_formation(plan), 10**6))
