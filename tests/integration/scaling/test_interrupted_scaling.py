"""Changes of a cluster that are interrupted by signals, dead servers or other commands, and how they continue."""

import os
import random
import signal
import subprocess
import time

import pytest

from tests.support.clients.checker import Checker
from tests.support.commands.rigs import KEYS, nth_event, open_rig, phase_reached, replicas, roles, slots
from tests.support.commands.timing import FAILOVER_TIMEOUT
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask
from tests.support.waiting import read_stderr_until, until

pytestmark = pytest.mark.servers

ROUNDS = int(os.environ.get("VALKEY_BOOTSTRAP_TESTS_ROUNDS", "1"))
"""How often a cluster is scaled up and down while the command is killed; ten take some minutes."""
QUICK_FAILOVER = ("--set", f"cluster-node-timeout={FAILOVER_TIMEOUT}")


@pytest.fixture
def two(rig):
    """Two primaries and some keys."""
    rig.ok("--nodes", 2, "--replicas", 0)
    rig.fill()
    yield rig
    assert rig.kept()
    rig.assert_well()
    rig.ok("delete")
    rig.assert_nothing_left()


@pytest.fixture
def pairs(processes):
    """Three primaries and some keys. Each primary has a replica, which is promoted after a second."""
    processes.ok("--nodes", 6, "--replicas", 1, *QUICK_FAILOVER)
    processes.fill()
    yield processes
    processes.ok("delete")
    processes.assert_nothing_left()


def kill(process):
    process.kill()


# The command is killed.


def scale_and_kill(rig, draw, *args):
    """Kill the command at one or two random moments, and repeat it until it succeeds. Return the number of kills."""

    def kill_soon(process):
        process.send_signal(signal.SIGCONT)
        time.sleep(draw.random() / 20)
        process.kill()

    kills = draw.choice((1, 1, 2))
    for killed in range(kills):
        code, _ = rig.disturbed("scale", *args, when=nth_event(draw.randint(2, 30)), then=kill_soon)
        if code == 0:
            return killed
        assert code == -signal.SIGKILL
    rig.ok("scale", *args)
    return kills


def up_and_down(rig, draw, replicas_each):
    """Scale from 3 primaries to 4 and back while a client writes. Return how often the command was killed."""
    killed = 0
    with Checker(rig.ports()) as checker:
        for primaries in (4, 3):
            number = primaries * (1 + replicas_each)
            killed += scale_and_kill(rig, draw, "--nodes", number, "--replicas", replicas_each)
            members = rig.assert_well()
            assert [len(members), len(replicas(members))] == [number, primaries]
            shares = [slots(node) for node in members.values() if node["primary"] is None]
            assert max(shares) - min(shares) <= 0.02 * 16384 / primaries * 2
            assert not rig.json("scale", "--nodes", number)["changed"]
        verdict = checker.verdict()
    assert (verdict.lost, verdict.stale, verdict.unread) == (0, 0, 0), verdict
    assert verdict.writes > 100
    return killed


@pytest.mark.sampled("valkey-9.1-1")
@pytest.mark.slow
@pytest.mark.timeout(180 + 120 * ROUNDS)
@pytest.mark.parametrize(("version", "replicas_each"), [("valkey-9.1", 0), ("valkey-9.1", 1), ("redis-7.0", 0)])
def test_a_killed_command_is_resumed_without_losing_a_write(tmp_path, version, replicas_each):
    with open_rig("process", tmp_path / "state", version) as rig:
        rig.ok("--nodes", 3 + 3 * replicas_each, "--replicas", replicas_each)
        rig.fill()
        draws = [random.Random(f"{version} {replicas_each} {number}") for number in range(ROUNDS)]
        assert sum(up_and_down(rig, draw, replicas_each) for draw in draws) >= ROUNDS
        assert rig.kept()


@pytest.mark.sampled("process-join")
@pytest.mark.parametrize("phase", ["start", "join", "move", "forget"])
def test_only_that_change_continues_after_a_kill(two, phase):
    def busy_until_killed(process):
        two.error(4, "busy", "rebalance")
        process.kill()

    number = 1 if phase == "forget" else 3
    moment = phase_reached(phase, 100 if phase == "move" else 0)
    assert two.disturbed("scale", "--nodes", number, when=moment, then=busy_until_killed)[0] == -signal.SIGKILL
    for other in ("rebalance",), ("create", "--nodes", 2, "--replicas", 0):
        assert f"scale --nodes {number} -c {two.name}" in two.error(4, "unfinished", *other)
    # `scale` with other numbers is allowed, too.
    two.ok("scale", "--nodes", 4)
    assert len(two.nodes()) == 4


@pytest.mark.sampled("process")
def test_a_change_whose_servers_were_all_terminated_is_resumed(two):
    two.ok("scale", "--nodes", 4)
    code, events = two.disturbed("scale", "--nodes", 2, when=phase_reached("move", 1), then=kill)
    assert code == -signal.SIGKILL
    first = next(filter(phase_reached("move", 1), events))
    assert first["done"] < first["total"]
    assert len(two.running()) == 4, "no server is removed while its keys may be needed"
    # As after a power failure. The leaving nodes still have keys that no other node has.
    two.kill()
    two.ok("scale", "--nodes", 2)
    assert len(two.nodes()) == 2


@pytest.mark.thorough
@pytest.mark.only("process")
def test_a_cluster_that_was_stopped_is_started_first(two):
    two.kill(signum=signal.SIGTERM)
    for request in (("scale", "--nodes", 5), ("add-node",), ("rebalance",), ("remove-node", 1)):
        assert "doctor" in two.error(4, "not-healthy", *request)
    two.ok("create", "--nodes", 2, "--replicas", 0)
    two.ok("scale", "--nodes", 3)


# The command is interrupted.


@pytest.mark.sampled("2-valkey-9.1", "15-redis")
@pytest.mark.parametrize("version", ["valkey-9.1", "redis-7.0"])
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_move_leaves_no_slot_open(tmp_path, version, signum):
    with open_rig("process", tmp_path / "state", version) as rig:
        rig.ok("--nodes", 3, "--replicas", 0)
        rig.fill()
        request = ("reshard", "--from", 0, "--to", 1, "--count", 1000)
        code, _ = rig.disturbed(
            *request, when=phase_reached("move", 1), then=lambda process: process.send_signal(signum)
        )
        assert code in (128 + signum, 0)
        for port in rig.ports():
            assert "[" not in str(ask(port, "CLUSTER", "NODES"))
        rig.ok("wait")
        rig.ok(*request)
        assert list(roles(rig.assert_well()).values()) == [4461, 6462, 5461]
        assert rig.kept()


@pytest.mark.sampled("process")
def test_an_interrupted_command_removes_new_servers_until_other_nodes_know_them(two):
    code, _ = two.disturbed(
        "scale", "--nodes", 5, when=lambda event: event["event"] == "node.started",
        then=lambda process: process.send_signal(signal.SIGINT),
    )  # fmt: skip
    assert code == 130
    assert len(two.assert_well()) == 2
    with two.start("scale", "--nodes", 5) as process:
        read_stderr_until(process, "Started")
        process.send_signal(signal.SIGINT)
        rest = process.stderr.read()
        assert process.wait(60) == 130
    assert "run the same command again to continue" in rest.splitlines()[-1]
    assert "Traceback" not in rest
    two.ok("scale", "--nodes", 5)


# A server dies.

DEATHS = {
    "a source": ("scale --nodes 8", phase_reached("move", 1), "valkey1"),
    "a new replica": ("scale --nodes 8", phase_reached("join"), "valkey7"),
    "a new primary": ("add-node --primary", phase_reached("join"), "valkey6"),
    "a target": ("rebalance --weight valkey0=0", phase_reached("move", 1), "valkey2"),
    "one of two sources": ("reshard --to valkey1 --count 3000", phase_reached("move", 1), "valkey0"),
    "a leaving primary": ("remove-node valkey2 valkey3 --fewer-replicas", phase_reached("move", 1), "valkey2"),
    "a replica that syncs": ("scale --nodes 9 --replicas 2", phase_reached("replicas"), "valkey8"),
}


@pytest.mark.sampled("a source")
@pytest.mark.parametrize(("line", "moment", "victim"), DEATHS.values(), ids=DEATHS)
def test_a_server_that_dies_meanwhile(pairs, line, moment, victim):
    code, (*_, error) = pairs.disturbed(*line.split(), when=moment, then=lambda _: pairs.kill(victim))
    assert (code in (5, 6), error["event"]) == (True, "error"), error
    assert victim in error["message"] + str(error["nodes"]), error
    assert "again" in error["hint"], error
    pairs.ok(*line.split())
    pairs.assert_well()
    assert pairs.kept()


def test_dead_nodes_are_removed_and_replaced(pairs):
    before = pairs.by_name()
    pairs.kill("valkey3")
    until(lambda: "fail" in str(pairs.ask("valkey0", "CLUSTER", "NODES")))
    assert "valkey3" in pairs.error(4, "not-healthy", "rebalance")
    pairs.error(4, "too-few-replicas", "remove-node", "valkey3")
    pairs.ok("remove-node", "valkey3", "--fewer-replicas")
    assert set(pairs.assert_well()) == before.keys() - {"valkey3"}
    # The name and the place are free again.
    pairs.ok("add-node")
    assert roles(pairs.assert_well()) == roles(before)

    (successor,) = replicas(before)["valkey0"]
    pairs.kill("valkey0")
    until(lambda: pairs.by_name()[successor]["role"] == "primary")
    until(lambda: pairs("remove-node", "valkey0", "--fewer-replicas").returncode == 0)
    members = pairs.assert_well()
    assert "valkey0" not in members
    assert members[successor]["slots"] == before["valkey0"]["slots"]
    pairs.ok("add-node")
    assert replicas(pairs.assert_well())[successor] == ["valkey0"]
    assert pairs.kept()


def test_a_dead_primary_without_replicas_is_given_up_only_on_request(processes):
    processes.ok("--nodes", 3, "--replicas", 0, *QUICK_FAILOVER)
    processes.fill()
    lost = processes.ask("valkey1", "DBSIZE")
    processes.kill("valkey1")
    until(lambda: processes.nodes()[0]["health"] != "ok")
    assert "--lose-data" in processes.error(4, "data-loss", "remove-node", "valkey1")
    planned = processes.json("remove-node", "valkey1", "--lose-data", "--dry-run")["changes"]
    assert [change["action"] for change in planned] == ["change", "remove", "change"]
    processes.ok("remove-node", "valkey1", "--lose-data")
    assert sum(roles(processes.assert_well()).values()) == 16384
    with processes.client() as client:
        assert sum(client.exists(f"key{index}") for index in range(KEYS)) == KEYS - lost


def test_a_member_that_lost_its_data_is_referred_to_the_doctor(pairs):
    pairs.kill("valkey3")
    directory = pairs.directory / "valkey3"
    # Without nodes.conf, the server starts with another id.
    (directory / "nodes.conf").unlink()
    argv = [find_server("valkey-9.1"), directory / "valkey.conf"]
    with subprocess.Popen(argv, cwd=directory, stdout=subprocess.DEVNULL) as server:
        try:
            until(lambda: pairs.by_name()["valkey3"]["id"])
            for line in "rebalance", "add-node", "scale --nodes 8", "remove-node 4", "reshard --to 1 --count 5":
                stderr = pairs.error(4, "not-healthy", *line.split())
                assert "doctor" in stderr
                assert "valkey3" in stderr
        finally:
            server.kill()
    assert pairs.json("status")["unfinished"] is None
