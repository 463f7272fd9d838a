"""From any layout to any other: the cluster converges on the goal, and no slot is ever without an owner."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from fractions import Fraction

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from tests.support.hypothesis_examples import examples
from tests.support.simulated_formation import settle as form
from tests.support.step_simulation import run_step, simulation_of
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.failure_domains import FailureDomain
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.moves import rebalance
from valkey_bootstrap.planning.scaling import (
    PlacedLayout,
    apply_moves,
    scale_layout,
    with_primaries,
    with_replicas,
    without_nodes,
)
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.slots import SLOTS, covering_key, expand
from valkey_bootstrap.planning.spec import ClusterSpec, replica_counts
from valkey_bootstrap.reconcile.rules.commands import AddSlots, Failover, Forget, Meet, Replicate, Reset, SetEpoch, Step
from valkey_bootstrap.reconcile.rules.convergence import check_converged
from valkey_bootstrap.reconcile.rules.next_steps import (
    Goal,
    NextSteps,
    confirm_steps,
    may_forget_leaving,
    may_move_slots,
    next_steps,
)
from valkey_bootstrap.reconcile.rules.topology import current_layout, lost_nodes, member_views, unjoined_nodes
from valkey_bootstrap.reconcile.rules.views import PollFailure, Views, responding_servers
from valkey_bootstrap.testing.simulation import Refused, Simulation

quick = examples(40)
ROUNDS = 60
"""How many rounds a change may take. The longest changes have a failover and a promotion for each node."""

NODES = {
    node.name: node
    for node in build_plan(ClusterSpec(nodes=12, replicas=0, name="n", base_port=7000), Site.assumed()).nodes
}
"""All servers that a test can use, as members or as new nodes."""

NAMES = list(NODES)


@dataclass
class Transition:
    """A simulated cluster on its way to a goal.

    ``lapse`` decides for each round how many of its steps and moves are done, as if the command were killed then. None
    means all.
    """

    simulation: Simulation
    members: list[str]
    goal: Layout
    leaving: list[str] = field(default_factory=list)
    given_up: frozenset[str] = frozenset()
    lapse: Callable[[int], int | None] = lambda _: None
    taken: list[Step] = field(default_factory=list)
    moves: int = 0
    _unconfirmed: frozenset[Step] = frozenset()

    @property
    def target(self) -> Goal:
        return Goal(
            [NODES[name] for name in self.members], self.goal, [NODES[name] for name in self.leaving], self.given_up
        )

    def poll(self) -> Views:
        there = self.simulation.views()
        gone = {
            name: PollFailure("cannot be reached: connection refused") for name in self.leaving if name not in there
        }
        return {name: view for name, view in there.items() if name in {*self.members, *self.leaving}} | gone

    def round(self, limit: int | None = None) -> bool:
        """Poll all nodes, and do what `next_steps` decides. Return True if nothing is left to do."""
        views = self.poll()
        self.assert_owned()
        target = self.target
        report, todo = check_converged(member_views(target.leaving, views)), next_steps(target, views)
        if todo.done and report.healthy:
            return True
        steps, self._unconfirmed = confirm_steps(todo.steps, self._unconfirmed)
        if steps:
            self.apply_steps(steps[:limit])
        elif todo.moves and may_move_slots(report):
            self.move(todo, limit)
        elif todo.forgets and may_forget_leaving(target, report, views):
            self.apply_steps(todo.forgets[:limit])
            if limit is None or limit >= len(todo.forgets):
                for name in [name for name in self.leaving if name in self.simulation.nodes]:
                    self.simulation.remove(name)
        return False

    def apply_steps(self, steps: Sequence[Step]) -> None:
        for step in steps:
            if isinstance(step, Forget):
                self.assert_may_forget(step)
            # Gossip may have been faster. The real loop tolerates this error, too.
            with _tolerating("Unknown node") if isinstance(step, Forget) else nullcontext():
                run_step(self.simulation, step)
        self.taken += steps

    def move(self, todo: NextSteps, limit: int | None) -> None:
        for move in todo.moves[:limit]:
            slots = sorted(expand(move.slots))
            # With a limit, the move itself stops halfway, too.
            self.simulation.give(move.source, move.target, slots if limit is None else slots[: 1 + len(slots) // 2])
            self.moves += 1
            self.assert_owned()

    def assert_owned(self) -> None:
        """Check that every slot has an owner, unless the user gave up the data of a node."""
        union = 0
        for node in self.simulation.nodes.values():
            union |= node.slots
        given = [step for step in self.taken if isinstance(step, AddSlots)]
        assert self.given_up or union == (1 << SLOTS) - 1
        assert self.given_up or not given

    def assert_may_forget(self, step: Forget) -> None:
        """Check that the forgotten node owns no slots, and that no member replicates it."""
        lost_id = step.command[-1]
        node = next((node for node in self.simulation.nodes.values() if node.id == lost_id), None)
        if node is not None and node.name not in self.given_up:
            assert not node.slots
        replica_names = [n.name for n in self.simulation.nodes.values() if n.primary == lost_id and n.up]
        assert not set(replica_names) & set(self.members)

    def converge(self) -> None:
        """Run the loop to its end."""
        for number in range(ROUNDS):
            if self.round(self.lapse(number)):
                break
        else:
            views = self.poll()
            pytest.fail(f"not there: {next_steps(self.target, views)}, {check_converged(views).by_node()}")
        report = check_converged({name: view for name, view in self.simulation.views().items() if name in self.members})
        assert report.healthy, report.by_node()
        assert report.layout == self.goal
        for name in self.members:
            assert len(self.simulation.nodes[name].peers) == len(self.members) - 1

    def current(self) -> PlacedLayout:
        """Return the cluster as a new command sees it."""
        views = self.poll()
        nodes = [NODES[name] for name in views]
        outside = {node.name for node in unjoined_nodes(nodes, views)}
        absent = lost_nodes([NODES[name] for name in self.leaving], views)
        now = current_layout(
            {name: view for name, view in responding_servers(views).items() if name not in outside}, absent
        )
        return PlacedLayout(now, failure_domains())


@contextmanager
def _tolerating(text: str) -> Iterator[None]:
    try:
        yield
    except Refused as refused:
        if text not in str(refused):
            raise


def failure_domains() -> dict[str, FailureDomain]:
    return {name: FailureDomain(f"h{index % 5}") for index, name in enumerate(NAMES)}


def start(nodes: int, replicas: int) -> tuple[Simulation, PlacedLayout]:
    plan = build_plan(ClusterSpec(nodes=nodes, replicas=replicas, name="n", base_port=7000), Site.assumed())
    simulation = simulation_of(plan.nodes)
    form(plan, simulation)
    for node in plan.primaries:
        simulation.put(node.name, covering_key(*node.slots[0], f" of {node.name}"), "1")
    simulation.views()
    return simulation, PlacedLayout(plan.layout, failure_domains())


def join(simulation: Simulation, goal: Layout) -> None:
    """Start the servers that are not there yet."""
    for name in goal.nodes:
        if name not in simulation.nodes:
            simulation.add(name, NODES[name].addresses.meet, NODES[name].addresses.bus_port)


@st.composite
def transitions(draw: st.DrawFn, *, a_primary_leaves: bool = False) -> Transition:
    """Draw a formed cluster, and a goal for it from one of the planning functions."""
    replicas = draw(st.integers(0, 2), label="replicas")
    nodes = draw(st.integers(replicas + 1, 7), label="nodes")
    simulation, current = start(nodes, replicas)
    layout = current.layout
    members = list(layout.nodes)
    newcomers = NAMES[nodes : nodes + draw(st.integers(1, 3), label="newcomers")]
    primaries = [shard.primary for shard in layout.shards]
    gone = [draw(st.sampled_from(primaries))] if a_primary_leaves else []
    kinds = ["scale", "remove", *(() if gone else ("add primaries", "add replicas", "rebalance"))]
    kind = draw(st.sampled_from(kinds if len(primaries) > 1 or not gone else kinds[:1]), label="kind")
    if kind == "scale":
        pool = [name for name in (*members, *newcomers) if name not in gone]
        kept = draw(st.lists(st.sampled_from(pool), min_size=1, unique=True), label="members")
        kept.sort(key=current.rank)
        goal = scale_layout(current, kept, draw(st.integers(1, len(kept)), label="primaries"))
    elif kind == "add primaries":
        goal = with_primaries(current, newcomers)
    elif kind == "add replicas":
        goal = with_replicas(current, newcomers)
    elif kind == "rebalance":
        weights = {shard.primary: Fraction(draw(st.integers(1, 5))) for shard in layout.shards}
        goal = apply_moves(layout, rebalance(layout, weights))
    else:
        staying = draw(st.sampled_from([name for name in primaries if name not in gone]))
        others = [name for name in members if name not in (staying, *gone)]
        also = (
            draw(st.lists(st.sampled_from(others), min_size=not gone, unique=True), label="leaving") if others else []
        )
        leaving = [*gone, *also]
        assume(leaving)
        goal = without_nodes(current, leaving, replicas=0, allow_fewer=True)
    join(simulation, goal)
    return Transition(simulation, list(goal.nodes), goal, [name for name in members if name not in goal.nodes])


@quick
@given(transitions())
def test_every_goal_is_reached(way: Transition) -> None:
    keys = all_keys(way)
    way.converge()
    assert all_keys(way) == keys
    assert way.round()
    assert all(name not in way.simulation.nodes for name in way.leaving)


def all_keys(way: Transition) -> dict[str, str]:
    nodes = [node for node in way.simulation.nodes.values() if node.primary is None]
    return {key: value for node in nodes for key, value in node.data.get("db0", {}).items()}


@quick
@given(transitions(), st.data())
def test_a_change_can_stop_after_any_step_and_be_continued(way: Transition, data: st.DataObject) -> None:
    way.lapse = lambda number: (
        data.draw(st.none() | st.integers(0, 4), label="steps of the round") if number < 12 else None
    )
    keys = all_keys(way)
    way.converge()
    assert all_keys(way) == keys


@quick
@given(transitions(), st.data())
def test_late_gossip_delays_and_does_not_derail(way: Transition, data: st.DataObject) -> None:
    way.simulation.held = True
    keys = all_keys(way)
    for _ in range(data.draw(st.integers(0, 10), label="rounds")):
        way.round()
        names = [name for name, node in way.simulation.nodes.items() if node.up]
        way.simulation.gossip(only=data.draw(st.sets(st.sampled_from(names)), label="reachable"))
    way.simulation.held = False
    way.converge()
    assert all_keys(way) == keys


@quick
@given(transitions(), st.data())
def test_the_goal_may_change_on_the_way(way: Transition, data: st.DataObject) -> None:
    for _ in range(data.draw(st.integers(0, 6), label="rounds")):
        way.round(data.draw(st.none() | st.integers(0, 3), label="steps"))
    there = sorted((name for name in way.simulation.nodes), key=NAMES.index)
    current = way.current()
    keep = data.draw(st.integers(1, len(there)), label="nodes")
    replicas = data.draw(st.integers(0, min(2, keep - 1)), label="replicas")
    counts = replica_counts(ClusterSpec(nodes=keep, replicas=replicas))
    goal = scale_layout(current, there[:keep], len(counts))
    again = Transition(way.simulation, there[:keep], goal, there[keep:])
    again.converge()
    assert Counter(len(shard.replicas) for shard in goal.shards) == Counter(counts)


def test_a_leaving_node_may_stay_if_the_goal_changes_while_others_are_forgotten() -> None:
    simulation, current = start(4, 0)
    way = Transition(simulation, NAMES[:1], scale_layout(current, NAMES[:1], 1), NAMES[1:4])
    while not any(isinstance(step, Forget) for step in way.taken):
        way.round(2)
    assert "n1" in simulation.nodes
    Transition(simulation, NAMES[:2], scale_layout(way.current(), NAMES[:2], 2), NAMES[2:4]).converge()


@quick
@given(transitions(), st.data())
def test_the_goal_is_reached_despite_a_failover_on_the_way(way: Transition, data: st.DataObject) -> None:
    for _ in range(data.draw(st.integers(0, 5), label="rounds")):
        way.round(data.draw(st.none() | st.integers(0, 3), label="steps"))
    way.simulation.views()
    # A replica cannot be promoted if its primary has already forgotten it.
    primaries = {node.id: node for node in way.simulation.nodes.values() if node.slots}
    able = [
        node.name
        for node in way.simulation.nodes.values()
        if node.linked and node.primary in primaries and node.id in primaries[node.primary].peers
    ]
    assume(able)
    way.simulation.fail_over(data.draw(st.sampled_from(able), label="who takes over"))
    way.converge()


@quick
@given(st.integers(2, 7), st.integers(0, 2), st.data())
def test_a_dead_node_can_leave(nodes: int, replicas: int, data: st.DataObject) -> None:
    assume(nodes > replicas + 1)
    simulation, current = start(nodes, replicas)
    layout = current.layout
    if data.draw(st.booleans(), label="an empty primary among them"):
        goal = with_primaries(current, [NAMES[nodes]])
        empty = make_layout([*layout.shards, Shard(NAMES[nodes], ())])
        join(simulation, goal)
        Transition(simulation, list(empty.nodes), empty).converge()
        layout, current = empty, PlacedLayout(empty, current.domains)
        dying = NAMES[nodes]
    else:
        dying = data.draw(st.sampled_from(layout.nodes), label="who dies")
    shard = next(shard for shard in layout.shards if dying in shard.nodes)
    owns_slots = shard.primary == dying and bool(shard.slots)
    also = data.draw(st.lists(st.sampled_from(layout.nodes), unique=True, max_size=2), label="who leaves, too")
    leaving = list(dict.fromkeys([dying, *also, *(shard.replicas if owns_slots else ())]))
    assume(any(each.slots and each.primary not in leaving for each in layout.shards))
    simulation.set_up(dying, up=False)
    goal = without_nodes(current, leaving, replicas=0, allow_fewer=True)
    way = Transition(simulation, list(goal.nodes), goal, leaving, frozenset({dying} if owns_slots else ()))
    assert way.current().layout == layout
    way.lapse = lambda number: (
        data.draw(st.none() | st.integers(0, 3), label="steps of the round") if number < 8 else None
    )
    way.converge()


def test_a_dead_node_is_forgotten_by_leaving_primaries_too() -> None:
    """A command may have been killed when only the node that stays had forgotten the dead one."""
    simulation, current = start(4, 0)
    goal = without_nodes(current, NAMES[1:4], replicas=0, allow_fewer=True)
    simulation.set_up("n2", up=False)
    simulation.views()
    run_step(simulation, Forget("n0", simulation.nodes["n2"].id))
    Transition(simulation, NAMES[:1], goal, NAMES[1:4], frozenset({"n2"})).converge()


@quick
@given(transitions(a_primary_leaves=True), st.data())
def test_slots_of_a_node_that_dies_while_it_leaves_are_not_given_up(way: Transition, data: st.DataObject) -> None:
    serving = [name for name in way.leaving if way.simulation.nodes[name].slots]
    dying = data.draw(st.sampled_from(serving), label="who dies")
    for _ in range(data.draw(st.integers(0, 4), label="rounds")):
        way.round(data.draw(st.none() | st.integers(0, 2), label="steps"))
    # After this poll, all nodes know about the latest failovers.
    way.simulation.views()
    assume(dying in way.simulation.nodes and way.simulation.nodes[dying].slots)
    way.simulation.set_up(dying, up=False)
    node_id = way.simulation.nodes[dying].id
    replica_names = {name for name, node in way.simulation.nodes.items() if node.primary == node_id}
    knowing = {name for name, node in way.simulation.nodes.items() if node_id in node.peers}
    for _ in range(8):
        assert not way.round()
    assert not any(isinstance(step, AddSlots) for step in way.taken)
    renewed = {step.node for step in way.taken if isinstance(step, Reset)}
    assert not renewed & replica_names
    assert all(node_id in way.simulation.nodes[name].peers for name in knowing - renewed)
    way.simulation.set_up(dying, up=True)
    way.converge()


def order(steps: Sequence[Step]) -> Iterator[type[Step]]:
    for step in steps:
        yield type(step)


def test_newcomers_that_know_only_each_other_have_not_joined() -> None:
    """A command may have been killed between its first introductions."""
    simulation, current = start(3, 0)
    goal = with_replicas(current, ["n3", "n4"])
    join(simulation, goal)
    for number, name in enumerate(("n3", "n4")):
        run_step(simulation, SetEpoch(name, 20 + number))
    to = NODES["n4"].addresses
    run_step(simulation, Meet("n3", "n4", to.meet, to.bus_port))
    nodes = [NODES[name] for name in NAMES[:5]]
    assert [node.name for node in unjoined_nodes(nodes, simulation.views())] == ["n3", "n4"]
    simulation.set_up("n4", up=False)
    assert [node.name for node in unjoined_nodes(nodes, simulation.views())] == ["n3", "n4"]
    simulation.set_up("n4", up=True)
    Transition(simulation, NAMES[:5], goal).converge()
    assert unjoined_nodes(nodes, simulation.views()) == []
    # A node that knows a server outside of this cluster belongs to another cluster.
    simulation.add("n5", NODES["n5"].addresses.meet, NODES["n5"].addresses.bus_port)
    simulation.add("n6", NODES["n6"].addresses.meet, NODES["n6"].addresses.bus_port)
    to = NODES["n6"].addresses
    run_step(simulation, Meet("n5", "n6", to.meet, to.bus_port))
    assert unjoined_nodes([*nodes, NODES["n5"]], simulation.views()) == []


def test_two_replicas_of_one_shard_become_primaries() -> None:
    """One keeps the slots, the other is emptied. The planned moves and `next_steps` must choose the same one."""
    simulation, current = start(3, 2)
    goal = scale_layout(current, ["n1", "n2"], 2)
    way = Transition(simulation, ["n1", "n2"], goal, ["n0"])
    way.converge()
    kinds = list(order(way.taken))
    assert kinds.count(Failover) == 1
    assert kinds.count(Reset) == 1
    assert way.moves == 1


def test_a_primary_gets_slots_before_it_gives_its_own_away() -> None:
    simulation, _ = start(5, 1)
    simulation.fail_over("n2")
    goal = make_layout([Shard("n0", ((0, 8191),)), Shard("n2", ((8192, 16383),))])
    way = Transition(simulation, ["n0", "n2"], goal, ["n1", "n3", "n4"])
    way.converge()
    assert way.moves == 2


def test_primaries_can_exchange_all_their_slots() -> None:
    simulation, _ = start(2, 0)
    Transition(
        simulation, ["n0", "n1"], make_layout([Shard("n0", ((8192, 16383),)), Shard("n1", ((0, 8191),))])
    ).converge()


def test_a_change_takes_no_needless_steps() -> None:
    simulation, current = start(6, 1)
    goal = scale_layout(current, NAMES[:8], 4)
    join(simulation, goal)
    way = Transition(simulation, NAMES[:8], goal)
    way.converge()
    kinds = list(order(way.taken))
    assert kinds.count(SetEpoch) == 2
    assert kinds.count(Replicate) == 1
    assert Meet in kinds
    assert Failover not in kinds
    assert Reset not in kinds
    assert way.moves == 3
