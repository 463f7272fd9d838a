"""New servers get their commands from `bootstrap.py`. The loop would send the same, so it can take over at any time."""

from dataclasses import replace

import pytest

from tests.support.step_simulation import run_step, simulation_of
from valkey_bootstrap.operations.drivers.cluster.bootstrap import (
    bootstrap_cluster,
    epoch_and_slot_commands,
    meet_commands,
    missing_epochs_and_slots,
    replicate_commands,
)
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.loop import ReconcileLoop
from valkey_bootstrap.reconcile.rules.next_steps import MAX_MESH_NODES, Goal, early_replicate_steps, next_steps
from valkey_bootstrap.reconcile.rules.views import STOPPED

STEPS = ["SET-CONFIG-EPOCH", "ADDSLOTSRANGE", "MEET", "REPLICATE"]


def plan_of(nodes, replicas):
    return build_plan(ClusterSpec(nodes=nodes, replicas=replicas), Site.assumed())


def sent(command):
    return [words[1] for _, words in command.servers.journal if words[0] == "CLUSTER" and words[1] in STEPS]


@pytest.mark.parametrize("created", [True, False])
@pytest.mark.parametrize(("nodes", "replicas"), [(1, 0), (2, 1), (3, 0), (5, 1), (12, 3), (MAX_MESH_NODES + 2, 1)])
def test_the_loop_would_send_the_same_commands(nodes, replicas, created):
    plan = plan_of(nodes, replicas)
    goal = Goal(plan.nodes)
    simulation = simulation_of(plan.nodes, created=created)
    first = missing_epochs_and_slots(plan.nodes, simulation.views())
    assert tuple(first) == next_steps(goal, simulation.views()).steps
    with simulation.busy():
        for step in first:
            run_step(simulation, step)

    views = simulation.views()
    node_ids = {name: view.id for name, view in views.items()}
    assert missing_epochs_and_slots(plan.nodes, views) == []
    assert tuple(meet_commands(plan.nodes)) == next_steps(goal, views).steps
    assert tuple(replicate_commands(plan.nodes, node_ids)) == early_replicate_steps(goal, views)


def test_a_server_with_keys_is_not_reset():
    plan = plan_of(3, 0)
    simulation = simulation_of(plan.nodes, created=True)
    simulation.put("valkey0", "key", "value")
    others = epoch_and_slot_commands(plan.nodes[1:], reset=["valkey1", "valkey2"])
    assert missing_epochs_and_slots(plan.nodes, simulation.views()) == others


class RecordingLoop:
    """Runs the steps of `bootstrap_cluster` on a simulation, and notes what happens before the loop takes over."""

    def __init__(self, simulation):
        self.simulation = simulation
        self.calls = []

    def check_and_report(self, views):
        pass

    async def send(self, steps):
        self.calls += [f"{step.node} {step.command[1]}" for step in steps]
        for step in steps:
            run_step(self.simulation, step)

    async def send_when_known(self, steps):
        self.simulation.views()  # completes the handshakes
        await self.send(steps)

    async def poll(self):
        self.calls.append("poll")
        return self.simulation.views()

    async def pause(self, goal, health, *, after_meet):
        self.calls.append("pause after MEET" if after_meet else "pause")

    async def run(self, goal):
        self.calls.append("run")


async def calls_for(plan, prepared, change=lambda view: view):
    """The `prepared` nodes have their epochs and slots already. `change` alters the first view of valkey0."""
    simulation = simulation_of(plan.nodes)
    for step in epoch_and_slot_commands([plan.nodes[index] for index in prepared]):
        run_step(simulation, step)
    views = simulation.views()
    loop = RecordingLoop(simulation)
    await bootstrap_cluster(loop, Goal(plan.nodes), {**views, "valkey0": change(views["valkey0"])})
    return loop.calls


@pytest.mark.parametrize(
    ("prepared", "first"),
    [
        ([], ["valkey0 SET-CONFIG-EPOCH", "valkey1 SET-CONFIG-EPOCH", "valkey0 ADDSLOTSRANGE", "poll"]),
        ([0], ["valkey1 SET-CONFIG-EPOCH", "poll"]),
        ([0, 1], []),
    ],
)
async def test_new_servers_get_only_the_commands_that_they_lack(prepared, first):
    rest = ["valkey0 MEET", "valkey1 REPLICATE", "pause after MEET", "run"]
    assert await calls_for(plan_of(2, 1), prepared) == first + rest


async def test_a_single_node_does_not_wait_for_handshakes():
    assert await calls_for(plan_of(1, 0), [0]) == ["run"]


def with_peer(view, **fields):
    peer = replace(view.myself, **fields)
    return replace(view, peers={**view.peers, peer.id: peer})


NOT_NEW = {
    "stopped": lambda view: STOPPED,
    "has keys": lambda view: replace(view, keys={"db0": 1}),
    "knows a node": lambda view: with_peer(view, id="e" * 40),
    "is a replica": lambda view: with_peer(view, flags=frozenset({"myself", "slave"})),
    "other epoch": lambda view: replace(view, epoch=9),
    "other slots": lambda view: with_peer(view, slots=((0, 9),)),
}


@pytest.mark.parametrize("prepared", [[], [0], [0, 1]], ids=str)
@pytest.mark.parametrize("change", NOT_NEW.values(), ids=NOT_NEW)
async def test_the_loop_decides_everything_if_one_server_is_not_new(prepared, change):
    assert await calls_for(plan_of(2, 1), prepared, change) == ["run"]


def test_a_server_gets_its_epoch_before_the_others_respond():
    plan = plan_of(2, 1)
    views = {**simulation_of(plan.nodes).views(), "valkey0": STOPPED}
    assert missing_epochs_and_slots(plan.nodes, views) == epoch_and_slot_commands(plan.nodes[1:])


@pytest.mark.parametrize("operation", ["create", "reset"])
def test_all_commands_are_sent_before_the_loop_runs(command, monkeypatch, operation):
    arguments = ("--nodes", 5, "--replicas", 1)
    if operation == "reset":
        command.ok(*arguments)
        command.ok("call", "CLUSTER", "DELSLOTS", "20")
        command.servers.journal.clear()
        arguments = ("reset", "valkey")
    sent_before_loop = []
    run = ReconcileLoop.run

    async def record_and_run(loop, goal):
        sent_before_loop.append(sent(command))
        return await run(loop, goal)

    monkeypatch.setattr(ReconcileLoop, "run", record_and_run)
    command.ok(*arguments)
    assert [sent(command).count(step) for step in STEPS] == [5, 2, 10, 3]
    assert sent(command)[-13:] == ["MEET"] * 10 + ["REPLICATE"] * 3
    assert sent_before_loop[0] == sent(command)


def test_test_keys_are_written_with_the_configured_settings(command):
    command.ok("--nodes", 3)
    changes = [words[0] for _, words in command.changed()]
    assert "CONFIG" not in changes[changes.index("SET") :]


def after_the_test_write(command, monkeypatch, **changes):
    """From the test write on, polls show every peer with these changes."""
    poll = Clients.poll

    def changed(view):
        peers = {key: peer if key == view.id else replace(peer, **changes) for key, peer in view.peers.items()}
        return replace(view, peers=peers)

    async def changed_poll(clients):
        views = await poll(clients)
        if any(words[0] == "SET" for _, words in command.changed()):
            return {name: changed(view) for name, view in views.items()}
        return views

    monkeypatch.setattr(Clients, "poll", changed_poll)


def test_verification_does_not_wait_for_reopened_links(command, monkeypatch):
    after_the_test_write(command, monkeypatch, connected=False)
    created = command.json("--nodes", 3, "--replicas", 0, "--timeout", 5)
    assert created["health"] == "ok"
    assert not created["doubts"]


def test_verification_does_not_accept_failing_nodes(command, monkeypatch):
    after_the_test_write(command, monkeypatch, connected=False, flags=frozenset({"master", "fail?"}))
    result = command("--nodes", 3, "--replicas", 0, "--timeout", 3)
    assert "as failing" in result.stderr
    assert "is ready" not in result.stdout + result.stderr
