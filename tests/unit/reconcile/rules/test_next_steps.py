"""What `next_steps` decides in each situation. property/test_formation.py tests that this leads to the goal."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.simulated_formation import settle
from tests.support.step_simulation import run_step, simulation_of
from valkey_bootstrap.planning.addressing import Address, external_addresses
from valkey_bootstrap.planning.build import build_external_plan, build_plan
from valkey_bootstrap.planning.failure_domains import FailureDomain
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.site import ServerInfo, Site
from valkey_bootstrap.planning.slots import SlotRange
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.rules.commands import (
    AddSlots,
    AdvanceOffset,
    BumpEpoch,
    Forget,
    Meet,
    Replicate,
    Reset,
    SetEpoch,
    SetSlotOwner,
    Step,
)
from valkey_bootstrap.reconcile.rules.convergence import check_converged
from valkey_bootstrap.reconcile.rules.next_steps import (
    HUBS,
    MAX_MESH_NODES,
    Goal,
    confirm_steps,
    next_steps,
    required_takeovers,
)
from valkey_bootstrap.reconcile.rules.topology import freshest_replica
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, View, responding_servers
from valkey_bootstrap.testing.simulation import Simulation

OLD = Address("10.9.9.9", 6379)


def make_plan(nodes: int, replicas: int) -> Plan:
    return build_plan(ClusterSpec(nodes=nodes, replicas=replicas), Site.assumed())


PLAN = make_plan(4, 1)


def formed(plan: Plan = PLAN) -> Simulation:
    simulation = simulation_of(plan.nodes)
    settle(plan, simulation)
    return simulation


def run(simulation: Simulation, *steps: Step) -> Simulation:
    for step in steps:
        run_step(simulation, step)
    return simulation


def pending_steps(simulation: Simulation, plan: Plan = PLAN) -> tuple[Step, ...]:
    return next_steps(Goal(plan.nodes), simulation.views()).steps


def command_strings(steps: tuple[Step, ...]) -> list[str]:
    return [f"{step.node} {' '.join(step.command)}" for step in steps]


def test_blank_nodes_get_epochs_and_slots_and_meet_nobody_yet() -> None:
    assert command_strings(pending_steps(simulation_of(PLAN.nodes))) == [
        "valkey0 CLUSTER SET-CONFIG-EPOCH 3",
        "valkey1 CLUSTER SET-CONFIG-EPOCH 4",
        "valkey2 CLUSTER SET-CONFIG-EPOCH 1",
        "valkey3 CLUSTER SET-CONFIG-EPOCH 2",
        "valkey0 CLUSTER ADDSLOTSRANGE 0 8191",
        "valkey1 CLUSTER ADDSLOTSRANGE 8192 16383",
    ]


@pytest.mark.parametrize("data", ["", "key"])
def test_a_new_server_is_only_reset_without_data(data: str) -> None:
    """It may have loaded a file that its user put there."""
    simulation = simulation_of(PLAN.nodes)
    if data:
        simulation.put("valkey0", data, "v")
    simulation.follow_placeholder("valkey0")
    assert any(isinstance(step, Reset) for step in pending_steps(simulation)) == (not data)


def test_no_nodes_meet_while_one_has_no_epoch() -> None:
    simulation = simulation_of(PLAN.nodes)
    run(simulation, *[step for step in pending_steps(simulation) if step.node != "valkey3"])
    assert pending_steps(simulation) == (SetEpoch("valkey3", 2),)


def test_then_all_meet_and_then_replicas_attach() -> None:
    simulation = simulation_of(PLAN.nodes)
    run(simulation, *pending_steps(simulation))
    meetings = pending_steps(simulation)
    pairs = [(step.node, step.peer) for step in meetings if isinstance(step, Meet)]
    names = [node.name for node in PLAN.nodes]
    assert len(pairs) == len(meetings)
    assert pairs == [(one, other) for at, one in enumerate(names) for other in names[at + 1 :]]
    simulation.held = True
    run(simulation, *meetings)
    assert pending_steps(simulation) == (), "meetings under way are not repeated"
    simulation.held = False
    ids = {name: simulation.nodes[name].id for name in names}
    replicas = (Replicate("valkey2", "valkey1", ids["valkey1"]), Replicate("valkey3", "valkey0", ids["valkey0"]))
    assert pending_steps(simulation) == replicas
    run(simulation, *replicas)
    advances = (AdvanceOffset("valkey0"), AdvanceOffset("valkey1"))
    assert pending_steps(simulation) == advances
    run(simulation, *advances)
    assert pending_steps(simulation) == ()


def test_two_nodes_of_which_only_one_knows_the_other_meet_again() -> None:
    simulation = formed()
    # A MEET that got lost: valkey0 knows valkey3, which does not know it.
    del simulation.nodes["valkey3"].peers[simulation.nodes["valkey0"].id]
    simulation.held = True
    where = PLAN.nodes[0].addresses.meet
    once, unconfirmed = confirm_steps(pending_steps(simulation), ())
    assert once == (), "the meeting may still be under way"
    again, _ = confirm_steps(pending_steps(simulation), unconfirmed)
    assert again == (Meet("valkey3", "valkey0", where, where.port + 10000, confirm=True),)
    run(simulation, *again)
    assert pending_steps(simulation) == (), "it is under way"


def test_large_clusters_are_introduced_by_hubs() -> None:
    plan = make_plan(MAX_MESH_NODES + 2, 0)
    simulation = simulation_of(plan.nodes)
    run(simulation, *pending_steps(simulation, plan))
    meetings = [step for step in pending_steps(simulation, plan) if isinstance(step, Meet)]
    assert {step.node for step in meetings} == {node.name for node in plan.nodes[:HUBS]}
    for hub in plan.nodes[:HUBS]:
        assert {step.peer for step in meetings if step.node == hub.name} == {
            n.name for n in plan.nodes[hub.index + 1 :]
        }


def test_a_primary_whose_first_write_did_not_count_advances_its_offset_once_it_has_a_replica() -> None:
    simulation = simulation_of(PLAN.nodes)
    settle(PLAN, simulation)
    assert not [step for step in pending_steps(simulation) if isinstance(step, AdvanceOffset)]
    for node in simulation.nodes.values():
        node.offset = 0
    assert pending_steps(simulation) == tuple(AdvanceOffset(node.name) for node in PLAN.primaries)


def test_servers_that_are_not_blank_get_no_first_write() -> None:
    simulation = simulation_of(PLAN.nodes)
    simulation.put("valkey0", "key", "value")
    simulation.set_epoch("valkey1", 7)
    assert not [step for step in pending_steps(simulation) if "FLUSH" in step.command]


def test_the_bus_port_is_named_where_it_is_not_the_usual_one() -> None:
    usual, other = Meet("a", "b", Address("10.0.0.1", 7000), 17000), Meet("a", "b", Address("10.0.0.1", 7000), 7001)
    assert usual.command == ("CLUSTER", "MEET", "10.0.0.1", "7000")
    assert other.command == ("CLUSTER", "MEET", "10.0.0.1", "7000", "7001")


def test_names_are_met_by_the_address_that_they_resolved_to() -> None:
    members = [
        (external_addresses(Address("localhost", port), "127.0.0.1"), FailureDomain("h")) for port in (7000, 7001)
    ]
    plan = build_external_plan(members, 0, ServerInfo("valkey", (9, 1, 0), ""))
    assert plan.nodes[0].addresses == external_addresses(Address("localhost", 7000), "127.0.0.1")
    simulation = simulation_of(plan.nodes)
    run(simulation, *pending_steps(simulation, plan))
    assert command_strings(pending_steps(simulation, plan)) == ["localhost:7000 CLUSTER MEET 127.0.0.1 7001"]


@pytest.mark.parametrize("view", [PollFailure("cannot be reached"), NodeView("", "valkey", (9, 1, 0))])
def test_nothing_is_done_while_a_node_cannot_be_evaluated(view: PollFailure | NodeView) -> None:
    views = dict(simulation_of(PLAN.nodes).views())
    views["valkey3"] = view
    assert next_steps(Goal(PLAN.nodes), views).steps == ()


def test_a_formed_cluster_is_left_alone() -> None:
    assert pending_steps(formed()) == ()


def test_slots_that_are_served_elsewhere_are_not_given_again() -> None:
    simulation = simulation_of(PLAN.nodes)
    simulation.add_slots("valkey1", [(0, 99), (8192, 9000)])
    given_slots = {step for step in pending_steps(simulation) if isinstance(step, AddSlots)}
    assert given_slots == {AddSlots("valkey0", ((100, 8191),)), AddSlots("valkey1", ((9001, 16383),))}


def with_slots(view: View, shown: dict[str, tuple[SlotRange, ...]]) -> NodeView:
    """A view that shows other slots for these node ids."""
    assert isinstance(view, NodeView)
    return replace(view, peers={**view.peers, **{i: replace(view.peers[i], slots=s) for i, s in shown.items()}})


def test_a_slot_that_only_its_owner_gave_up_returns_to_it() -> None:
    views = dict(formed().views())
    owner = responding_servers(views)["valkey0"]
    views["valkey0"] = with_slots(owner, {owner.id: ((1, 8191),)})
    back = AddSlots("valkey0", ((0, 0),), confirm=True)
    assert next_steps(Goal(PLAN.nodes), views).steps == (back,)
    assert confirm_steps((back,), ()) == ((), frozenset({back})), "it may just be moving"
    assert confirm_steps((back,), {back}) == ((back,), frozenset({back}))


def test_a_slot_that_only_its_owner_gave_away_goes_to_the_new_one() -> None:
    """Only the owner received ``CLUSTER SETSLOT NODE``. The new owner may have the keys."""
    views = dict(formed().views())
    owner, target = responding_servers(views)["valkey0"], responding_servers(views)["valkey1"]
    views["valkey0"] = with_slots(owner, {owner.id: ((1, 8191),), target.id: ((0, 0), (8192, 16383))})
    assert next_steps(Goal(PLAN.nodes), views).steps == (SetSlotOwner("valkey1", 0, target.id),)
    # With two primaries the numbers of nodes that show one or the other say nothing, but the keys do.
    views["valkey2"] = with_slots(views["valkey2"], {owner.id: ((1, 8191),), target.id: ((0, 0), (8192, 16383))})
    assert next_steps(Goal(PLAN.nodes, holders={0: "valkey1"}), views).steps == (SetSlotOwner("valkey1", 0, target.id),)


def test_a_slot_without_an_owner_goes_to_the_primary_that_has_its_keys() -> None:
    simulation = formed()
    simulation.put("valkey0", "key", "value")
    simulation.nodes["valkey0"].slots &= ~1
    simulation.note_change()
    goal = Goal(PLAN.nodes, holders={0: "valkey1"})
    assert next_steps(goal, simulation.views()).steps == (AddSlots("valkey1", ((0, 0),)),)
    goal = Goal(PLAN.nodes)
    # An old owner that comes back must not take the slot.
    assert next_steps(goal, simulation.views()).steps == (BumpEpoch("valkey0"),)
    run(simulation, BumpEpoch("valkey0"))
    assert next_steps(goal, simulation.views()).steps == (AddSlots("valkey0", ((0, 0),)),)


def test_a_replica_that_is_shown_as_a_primary_forever() -> None:
    views = dict(formed().views())
    replica, holder = responding_servers(views)["valkey3"], responding_servers(views)["valkey2"]
    line = replace(holder.peers[replica.id], flags=frozenset({"master"}), primary=None, epoch=99)
    views["valkey2"] = replace(holder, peers={**holder.peers, replica.id: line})
    primary = next(name for name, view in responding_servers(views).items() if view.id == replica.myself.primary)
    assert next_steps(Goal(PLAN.nodes), views).steps == (BumpEpoch(primary),)
    # This node has not heard of the replica's new role yet.
    late = replace(line, epoch=1)
    views["valkey2"] = replace(holder, peers={**holder.peers, replica.id: late})
    assert next_steps(Goal(PLAN.nodes), views).steps == ()


def test_slots_of_a_lost_primary_are_not_given_away() -> None:
    simulation = formed()
    old = simulation.nodes["valkey0"].id
    simulation.lose("valkey0")
    steps = pending_steps(simulation)
    assert steps == (SetEpoch("valkey0", 1),), "the replica of the lost id still sends its epoch, 3"
    run(simulation, *steps)
    kinds = {type(step) for step in pending_steps(simulation)}
    assert kinds == {Meet}
    run(simulation, *pending_steps(simulation))
    assert pending_steps(simulation) == (), "the lost id may come back with its data, so its slots stay"
    assert simulation.nodes["valkey1"].peers[old].slots == ((0, 8191),)


def test_one_replica_replaces_a_primary_that_lost_its_data() -> None:
    plan = make_plan(6, 2)
    simulation = formed(plan)
    lost, *others = (node for node in plan.nodes if plan.nodes[0].name in (node.name, node.primary))
    simulation.put(lost.name, "key", "value")
    simulation.views()
    simulation.set_up(lost.name, up=False)
    before = simulation.views()
    assert [*required_takeovers([lost], before)] == [lost.name]
    step = required_takeovers([lost], before)[lost.name]
    after = run(simulation, step).views()
    # The other replica has not learned of it yet.
    late = {node.name: before[node.name] for node in others if node.name != step.node}
    assert len(late) == 1
    assert required_takeovers([lost], {**after, **late}) == {}


def test_the_replica_that_was_in_sync_is_promoted_although_another_one_has_more_keys() -> None:
    """The other one was stopped for a while, and has keys that were deleted since then."""
    plan = make_plan(6, 2)
    simulation = formed(plan)
    lost, late, best = (node.name for node in plan.nodes if plan.nodes[0].name in (node.name, node.primary))
    simulation.set_up(lost, up=False)
    views = dict(simulation.views())
    for name, offset, keys in ((late, 0, 100), (best, 5000, 1)):
        view = views[name]
        assert isinstance(view, NodeView)
        views[name] = replace(view, offset=offset, keys={"db0": keys})
    assert required_takeovers(plan.nodes[:1], views)[lost].node == best


def test_the_old_id_of_a_lost_replica_is_forgotten_before_it_is_attached_again() -> None:
    simulation = formed()
    old = simulation.nodes["valkey2"].id
    simulation.lose("valkey2")
    run(simulation, *pending_steps(simulation))
    steps = pending_steps(simulation)
    assert {step for step in steps if isinstance(step, Forget)} == {Forget(f"valkey{n}", old) for n in (0, 1, 3)}
    run(simulation, *steps)
    assert pending_steps(simulation) == (Replicate("valkey2", "valkey1", simulation.nodes["valkey1"].id),)


def test_a_node_that_was_lost_while_forming_gets_its_planned_epoch_again() -> None:
    simulation = simulation_of(PLAN.nodes)
    run(simulation, *pending_steps(simulation))
    run(simulation, *pending_steps(simulation))
    simulation.lose("valkey2")
    # With a higher epoch than its primary's it could be shown as an empty primary for ever.
    assert pending_steps(simulation) == (SetEpoch("valkey2", 1),)


def test_nodes_of_other_clusters_are_not_forgotten() -> None:
    simulation = formed()
    foreign = simulation.add("stranger", Address("127.0.0.1", 9999), 19999)
    simulation.set_epoch("stranger", 99)
    simulation.meet("stranger", PLAN.nodes[0].addresses.meet, PLAN.nodes[0].addresses.bus_port)
    mine = {name: view for name, view in simulation.views().items() if name != "stranger"}
    assert foreign.id in simulation.nodes["valkey3"].peers
    assert next_steps(Goal(PLAN.nodes), mine).steps == ()
    simulation.set_up("stranger", up=False)
    mine = {name: view for name, view in simulation.views().items() if name != "stranger"}
    assert "fail" in simulation.nodes["valkey3"].peers[foreign.id].flags
    assert next_steps(Goal(PLAN.nodes), mine).steps == (), "it fails, and it was never one of ours"


def test_a_newcomer_does_not_get_an_epoch_that_is_in_use() -> None:
    simulation = formed()
    simulation.nodes["valkey1"].epoch = 2  # as after a collision
    for node in simulation.nodes.values():
        for peer in list(node.peers.values()):
            if peer.id == simulation.nodes["valkey1"].id:
                node.peers[peer.id] = replace(peer, epoch=2)
    simulation.lose("valkey3")
    (step,) = (step for step in pending_steps(simulation) if isinstance(step, SetEpoch))
    assert step == SetEpoch("valkey3", 1)


def test_a_node_that_was_polled_before_its_failover_is_not_reset() -> None:
    """The others were polled after it. By now it may have all keys of its shard."""
    simulation = formed()
    before = simulation.views()["valkey3"]
    simulation.fail_over("valkey3")
    views = {**simulation.views(), "valkey3": before}
    layout = check_converged(simulation.views()).layout
    assert layout is not None
    assert "valkey3" in [shard.primary for shard in layout.shards]
    decision = next_steps(Goal(PLAN.nodes, layout), views)
    assert (decision.steps, decision.waiting_for) == ((), "valkey3 replicates valkey0, which is a replica itself")


def test_the_best_copy_is_one_that_was_in_sync_and_has_received_most() -> None:
    nodes = {name: replace(view, synced=True) for name, view in responding_servers(formed().views()).items()}
    one, other, *_ = nodes
    nodes[one], nodes[other] = replace(nodes[one], offset=900), replace(nodes[other], offset=1000)
    assert freshest_replica([one, other], nodes) == other
    nodes[other] = replace(nodes[other], synced=False, keys={"db0": 50})
    assert freshest_replica([one, other], nodes) == one


def test_a_node_that_has_moved_to_another_address_is_met_again() -> None:
    views = dict(formed().views())
    one, other = views["valkey0"], views["valkey1"]
    assert isinstance(one, NodeView)
    assert isinstance(other, NodeView)
    for address, connected, met in ((OLD, False, True), (OLD, True, False), (other.myself.address, False, False)):
        line = replace(one.peers[other.id], address=address, connected=connected)
        views["valkey0"] = replace(one, peers={**one.peers, other.id: line})
        steps = next_steps(Goal(PLAN.nodes), views).steps
        assert [step.peer for step in steps if isinstance(step, Meet)] == ["valkey1"] * met
