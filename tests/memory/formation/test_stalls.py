"""A wait diagnoses the cluster only when its progress has stalled. Time is simulated."""

import asyncio
from dataclasses import replace

import anyio
import pytest

from tests.support.jumping_clock import JumpingLoop
from tests.support.simulated_formation import healthy_views
from valkey_bootstrap import plan
from valkey_bootstrap.operations.observe import timeout_causes
from valkey_bootstrap.reconcile.stalls import StallDetector, stall_seconds
from valkey_bootstrap.testing import FakeClient

pytestmark = pytest.mark.slow

NODES = 12
STEP_SECONDS = stall_seconds(NODES) / 2


class SlowGossip:
    """Lets gossip reach one more node every `STEP_SECONDS`, and records when the cluster is diagnosed."""

    def __init__(self, simulation):
        self.simulation = simulation
        self.seconds = 0.0
        self.most_nodes = NODES
        self.diagnosed_at = []

    def begin(self):
        self.seconds = 0.0
        self.simulation.held = True

    def pass_time(self, seconds):
        self.seconds += seconds
        reached = min(2 + int(self.seconds / STEP_SECONDS), self.most_nodes)
        if self.simulation.held:
            self.simulation.gossip([f"valkey{index}" for index in range(reached)])
            self.simulation.held = reached < NODES

    def assert_slow_but_not_diagnosed(self):
        assert self.seconds > 4 * stall_seconds(NODES)
        assert self.diagnosed_at == []


@pytest.fixture
def gossip(command, monkeypatch):
    slow = SlowGossip(command.servers.simulation)
    gather = timeout_causes.gather_evidence

    async def recording_gather(*args):
        slow.diagnosed_at.append(slow.seconds)
        return await gather(*args)

    monkeypatch.setattr(timeout_causes, "gather_evidence", recording_gather)
    monkeypatch.setattr(asyncio.events, "new_event_loop", lambda: JumpingLoop(slow.pass_time))
    return slow


def test_a_formation_that_progresses_is_not_diagnosed(command, gossip):
    gossip.begin()
    command.ok("--nodes", NODES, "--replicas", 0)
    gossip.assert_slow_but_not_diagnosed()


def test_a_formation_is_diagnosed_soon_after_it_stalls(command, gossip):
    gossip.most_nodes = 8
    gossip.begin()
    command.fails(6, "--nodes", NODES, "--replicas", 0, "--timeout", 4)
    stalled_at = (gossip.most_nodes - 2) * STEP_SECONDS + stall_seconds(NODES)
    assert stalled_at <= gossip.diagnosed_at[0] < stalled_at + STEP_SECONDS


def test_a_server_that_hangs_after_its_first_reply_is_named(command, gossip, monkeypatch):
    send = FakeClient.send

    async def hang_after_ping(client, *commands):
        if ("CONFIG", "GET", "dir") in commands:
            await anyio.sleep_forever()
        return await send(client, *commands)

    monkeypatch.setattr(FakeClient, "send", hang_after_ping)
    stderr = command.fails(6, "--nodes", 1, "--timeout", 4)
    assert "1 server did not respond within 4 s" in stderr
    assert "valkey0" in stderr


def test_scaling_that_progresses_is_not_diagnosed(command, gossip):
    command.ok("--nodes", 2, "--replicas", 0)
    gossip.begin()
    command.ok("scale", "--nodes", NODES)
    gossip.assert_slow_but_not_diagnosed()


def test_wait_does_not_diagnose_a_cluster_that_progresses(command, gossip):
    gossip.most_nodes = 2
    gossip.begin()
    command.fails(6, "--nodes", NODES, "--replicas", 0, "--timeout", 0.5, "--retain")
    command.ok("call", "ACL", "SETUSER", "default", "+@all")
    gossip.diagnosed_at.clear()
    gossip.most_nodes = NODES
    gossip.begin()
    command.ok("wait")
    gossip.assert_slow_but_not_diagnosed()


def test_a_link_that_breaks_and_comes_back_is_no_progress():
    linked = healthy_views(plan(name="valkey", nodes=2, replicas=1))
    broken = {**linked, "valkey1": replace(linked["valkey1"], link="down")}

    async def count_polls_until_stall():
        stalls = StallDetector()
        for polls, views in enumerate([linked, broken] * 10, 1):
            stalls.observe(views)
            with anyio.move_on_after(stall_seconds(2) / 4.5):
                await stalls.wait_for_stall()
                return polls
        return None

    with asyncio.Runner(loop_factory=JumpingLoop) as runner:
        assert runner.run(count_polls_until_stall()) == 5
