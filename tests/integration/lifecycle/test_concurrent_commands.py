"""Concurrent commands, clusters and applications: which one gets a name, and whose cluster is deleted."""

from __future__ import annotations

import json
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from ipaddress import ip_network
from pathlib import Path

import docker
import pytest

from tests.support.commands.real import Command
from tests.support.engine.containers import PROJECT, ContainerRig, make_container_rig, remove_container_rig
from tests.support.prerequisites import require_root
from tests.support.raw_client import ask

pytestmark = pytest.mark.servers

ONE = ("--nodes", 1, "--replicas", 0)
TWO = ("--nodes", 2, "--replicas", 0)


def rival(rig, home):
    """Copy the rig for a competing command. With containers, its home directory and thus its lock files differ."""
    if rig.runtime == "process":
        return rig
    home.mkdir()
    environment = {**rig.command.environment, "HOME": str(home), "XDG_STATE_HOME": str(home / "state")}
    return ContainerRig(Command(home / "root", environment), rig.name, rig.engine)


def test_of_two_creators_of_one_name_one_wins(rig, tmp_path):
    other = rival(rig, tmp_path / "home")
    with rig.start(*ONE, "--progress", "json") as one, other.start(*ONE, "--progress", "json") as two:
        ready, _, _ = select.select([one.stderr, two.stderr], [], [], 30)
        winner, loser = (one, two) if ready[0] is one.stderr else (two, one)
        loser_stderr = winner.stderr.readline()
        if json.loads(loser_stderr)["event"] == "error":  # the loser was the first to print a line
            winner, loser = loser, winner
        else:
            # The winner is suspended, so that it cannot exit before the other one has tried.
            winner.send_signal(signal.SIGSTOP)
            loser_stderr = loser.communicate(timeout=60)[1]
            winner.send_signal(signal.SIGCONT)
        winner_stderr = winner.communicate(timeout=60)[1]
        assert (winner.returncode, loser.wait(60)) == (0, 4), (winner_stderr, loser_stderr)
    error = json.loads(loser_stderr)
    assert (error["code"], error["message"]) == ("busy", f'another command is working on the cluster "{rig.name}"')
    assert len(rig.assert_well()) == 1
    rig.ok("delete")
    rig.assert_nothing_left()


@pytest.mark.sampled("process")
def test_a_creation_is_left_alone_until_its_command_is_killed(rig, tmp_path):
    other = rival(rig, tmp_path / "home")

    def try_and_kill(process):
        before = rig.running()
        other.error(4, "busy", *TWO)
        assert before.items() <= rig.running().items()
        process.kill()

    rig.disturbed(*TWO, when=lambda event: event["event"] == "node.answered", then=try_and_kill)
    again = other.json(*TWO)
    assert (again["health"], again["created"]) == ("ok", False)
    rig.ok("delete")
    rig.assert_nothing_left()


OWNER = """
import json, sys, time, valkey_bootstrap

with valkey_bootstrap.blocking.cluster(**json.loads(sys.argv[1])):
    print("ready", flush=True)
    time.sleep(600)
"""


@pytest.mark.sampled("process")
def test_the_cluster_of_an_application_that_died_is_an_orphan(rig):
    argv = [sys.executable, "-c", OWNER, json.dumps(rig.spec(nodes=1, replicas=0))]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, env=rig.command.env(), cwd=PROJECT) as owner:
        try:
            assert owner.stdout.readline() == "ready\n"
            assert not rig.listed()["orphan"]
        finally:
            owner.kill()
    assert (rig.listed()["orphan"], rig.listed()["running"]) == (True, 1)
    # Not `delete --orphans`: others on this engine may have some of their own. `test_run.py` has it.
    rig.ok("delete")
    rig.assert_nothing_left()


FIRST_PROCESS = """
import subprocess, sys

# The first process of a container, one that never collects what others leave to it.
for args in (["--nodes", "2", "--replicas", "0", "--base-port", "auto"], ["delete"], ["list", "-o", "json"]):
    done = subprocess.run([sys.executable, "-m", "bootstrap", *args], text=True, capture_output=True)
    assert done.returncode == 0, done.stderr
sys.stdout.write(done.stdout)
"""


@pytest.mark.root
def test_zombie_servers_count_as_exited(command: Command) -> None:
    require_root()
    done = subprocess.run(
        ["unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-c", FIRST_PROCESS],
        env=command.env(), cwd=PROJECT, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["clusters"] == []
    command.assert_nothing_left()


def test_two_concurrent_clusters_take_different_ports(command: Command, default_ports: None) -> None:
    three = ("--nodes", 3, "--replicas", 0)
    both = [
        command.start(*three, "--name", name)
        for name in ("left", "right")
    ]  # fmt: skip
    stderrs = [process.communicate(timeout=60)[1] for process in both]
    assert [process.returncode for process in both] == [0, 0], stderrs
    taken = {name: {node["addresses"]["host"] for node in command.json("status", "--name", name)["nodes"]}
             for name in ("left", "right")}  # fmt: skip
    assert [len(addresses) for addresses in taken.values()] == [3, 3]
    assert taken["left"].isdisjoint(taken["right"])
    for name in taken:
        assert command("status", "--name", name, "--exit-code").returncode == 0
    command.fails(2, "status")
    assert "pass only one of them" in command.fails(2, "delete", "--all", "--orphans")
    assert json.loads(command.ok("delete", "--all", "-o", "json"))["deleted"] == ["left", "right"]
    command.assert_nothing_left()


# Two concurrent clusters.


@pytest.fixture(scope="module")
def side_by_side(
    engine: docker.DockerClient, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[ContainerRig, ...]]:
    """Two clusters that were created at the same moment."""
    both = tuple(make_container_rig(engine, tmp_path_factory.mktemp("side") / "state") for _ in range(2))
    try:
        with ExitStack() as stack:
            creators = [stack.enter_context(each.start(*TWO)) for each in both]
            stderrs = [each.communicate(timeout=90)[1] for each in creators]
        assert [each.returncode for each in creators] == [0, 0], stderrs
        yield both
    finally:
        for each in both:
            remove_container_rig(each)


def concurrent_container_test(test):
    return pytest.mark.docker(pytest.mark.xdist_group("containers-side-by-side")(test))


@concurrent_container_test
def test_concurrent_clusters_do_not_meet(side_by_side: tuple[ContainerRig, ...]) -> None:
    ports: set[int] = set()
    subnets = []
    for each in side_by_side:
        assert each("status", "--exit-code").returncode == 0
        mine = each.ports()
        ports.update(mine)
        network = each.engine.api.inspect_network(each.network_name)
        subnets.append(ip_network(network["IPAM"]["Config"][0]["Subnet"]))
        for port in mine:
            known = ask(port, "CLUSTER", "NODES")
            assert len(known.splitlines()) == 2
    assert len(ports) == 4
    assert not any(one.overlaps(other) for at, one in enumerate(subnets) for other in subnets[at + 1 :])


@concurrent_container_test
def test_the_list_has_them_all(side_by_side: tuple[ContainerRig, ...]) -> None:
    first = side_by_side[0]
    records = {each["name"]: each for each in first.json("list")["clusters"]}
    for each in side_by_side:
        record = records[each.name]
        assert (record["runtime"], record["running"], record["orphan"]) == ("docker", 2, False)
        assert [node["name"] for node in record["nodes"]] == [f"{each.name}{index}" for index in range(2)]
    rows = {line.split()[0]: line.split()[1:5] for line in first.ok("list").splitlines()[1:]}
    assert [rows[each.name] for each in side_by_side] == [["docker", "2", "of", "2"]] * 2
    # With "auto", the clusters of every runtime are listed.
    anywhere = Command(first.command.root, {"VALKEY_BOOTSTRAP_RUNTIME": "auto"})
    assert {each.name for each in side_by_side} <= set(anywhere.ok("list", "--quiet").split())
    processes = Command(first.command.root, {"VALKEY_BOOTSTRAP_RUNTIME": "process"})
    assert processes.ok("list", "--quiet") == ""


@concurrent_container_test
def test_status_by_name(side_by_side: tuple[ContainerRig, ...]) -> None:
    asking = Command(side_by_side[0].command.root, {"VALKEY_BOOTSTRAP_RUNTIME": "auto"})
    for each in side_by_side:
        status = asking.json("status", "--name", each.name)
        assert (status["name"], status["runtime"], status["health"]) == (each.name, "docker", "ok"), status["doubts"]
        assert f'Cluster "{each.name}" is healthy: 2 of 2 nodes answered' in asking.ok("status", "--name", each.name)
    assert "clusters: " in asking.fails(2, "status")


# In CI, contract/test_runtime.py shows that other clusters are not touched.
@pytest.mark.thorough
@concurrent_container_test
def test_one_is_deleted_and_the_others_stay(side_by_side: tuple[ContainerRig, ...], tmp_path: Path) -> None:
    # A third one, since the two are shared.
    third = make_container_rig(side_by_side[0].engine, tmp_path / "state")
    try:
        third.ok(*ONE)
        asking = Command(tmp_path / "state", {"VALKEY_BOOTSTRAP_RUNTIME": "auto"})
        assert asking.json("delete", "--name", third.name)["deleted"] == [third.name]
        third.assert_nothing_left()
        assert asking.json("delete", "--name", third.name)["deleted"] == []
    finally:
        remove_container_rig(third)
    for each in side_by_side:
        assert each("status", "--exit-code").returncode == 0
