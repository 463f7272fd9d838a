"""A replica that missed writes does not erase the keys of its failed primary, whichever command wakes it."""

import shutil
import signal
import subprocess

import pytest

from tests.support.commands.rigs import every_mode, open_rig
from tests.support.raw_client import ask, nodes_known_to
from tests.support.waiting import until
from valkey_bootstrap import blocking

PRIMARY, WITNESS, REPLICA = 0, 1, 4
"""The first shard has the key `b`."""

RECOVERIES = {
    "heal": ["heal"],
    "start": ["start"],
    "create": ["create"],
    "stop": ["stop", "start"],
    "restart": [f"restart --node {PRIMARY} --node {REPLICA}"],
    "replica_first": [f"start --node {REPLICA}", "start"],
    "primary_first": [f"start --node {PRIMARY}", "heal"],
}


def port(cluster, node):
    return cluster.node(node).address.port


def create(rig, **settings):
    cluster = blocking.create(**rig.spec(nodes=6, replicas=1, settings={"cluster-node-timeout": 2000, **settings}))
    ask(port(cluster, PRIMARY), "SET", "b", "old")
    until(lambda: ask(port(cluster, REPLICA), "DBSIZE") == 1)
    return cluster


def write_and_lose_primary(cluster, how="kill", primary=PRIMARY):
    """Write a value that no replica gets, make the primary fail, and wait until it is flagged as failed."""
    node_id = ask(port(cluster, primary), "CLUSTER", "MYID")
    # A small write would reach a frozen replica through its socket's buffer.
    ask(port(cluster, primary), "CLIENT", "KILL", "TYPE", "replica")
    ask(port(cluster, primary), "SET", "b", "new")
    if how == "stop":
        cluster.stop(primary)
    else:
        getattr(cluster, how)(primary, wait=False)
    until(lambda: "fail" in nodes_known_to(port(cluster, WITNESS))[node_id].flags)


def value_after(rig, recovery):
    for line in RECOVERIES[recovery]:
        rig.ok(*line.split())
    rig.assert_well()
    with rig.client() as client:
        return client.get("b")


@pytest.mark.sampled("process-kill-heal", "process-stop-primary_first", "process-freeze-heal")
@pytest.mark.parametrize("recovery", RECOVERIES)
@pytest.mark.parametrize("how", ["kill", "stop", "freeze"])
def test_a_frozen_replica(rig, how, recovery):
    cluster = create(rig)
    cluster.freeze(REPLICA)
    write_and_lose_primary(cluster, how)
    assert value_after(rig, recovery) == b"new"


@pytest.mark.sampled("cut-kill-heal")
@pytest.mark.parametrize("recovery", ["heal", "start", "primary_first"])
@pytest.mark.parametrize("how", ["kill", "stop", "freeze"])
@pytest.mark.parametrize("fault", ["cut", pytest.param("partition", marks=pytest.mark.root)])
def test_a_disconnected_replica(containers, fault, how, recovery):
    cluster = create(containers)
    containers.ok(fault, containers.node(REPLICA))
    write_and_lose_primary(cluster, how)
    assert value_after(containers, recovery) == b"new"


@pytest.mark.thorough
def test_a_replica_that_was_disconnected_before_its_primary(containers):
    cluster = create(containers)
    cluster.cut(REPLICA)
    write_and_lose_primary(cluster, "cut")
    assert value_after(containers, "heal") == b"new"


@pytest.mark.sampled("cluster-no", "sentinel-yes")
@pytest.mark.parametrize("appendonly", ["yes", "no"])
@every_mode
def test_a_replica_that_was_frozen_before_its_primary(processes, appendonly):
    rig = processes
    rig.ok("--nodes", 2, "--replicas", 1, "--set", f"appendonly={appendonly}", "--set", "save=")
    primary, replica = rig.ports()
    rig.ok("freeze", rig.node(1))
    ask(primary, "CLIENT", "KILL", "TYPE", "replica")
    ask(primary, "SET", "b", "new")
    rig.ok("freeze", rig.node(0), "--no-wait")
    assert ("killing" in rig.stderr("heal")) == (rig.mode == "cluster")
    assert [ask(port, "DBSIZE") for port in (primary, replica)] == [1, 1]


def test_a_replica_that_was_frozen_with_its_primary_is_woken(processes):
    cluster = create(processes)
    pids = processes.running()
    cluster.freeze(PRIMARY, REPLICA, wait=False)
    assert value_after(processes, "heal") == b"old"
    assert processes.running() == pids


@pytest.mark.thorough
def test_without_persistence_a_frozen_replica_outlives_its_frozen_primary(processes):
    cluster = create(processes, appendonly="no", save="")
    cluster.freeze(REPLICA)
    cluster.freeze(PRIMARY, wait=False)
    cluster.stop(PRIMARY)
    assert value_after(processes, "heal") == b"old"


@pytest.mark.sampled("freeze")
@pytest.mark.parametrize("fault", ["freeze", "cut", "kill"])
def test_a_primary_whose_container_was_removed(containers, fault):
    cluster = create(containers)
    containers.ok(fault, containers.node(REPLICA))
    write_and_lose_primary(cluster, "stop")
    subprocess.run(["docker", "rm", containers.node(PRIMARY)], check=True, capture_output=True)
    assert value_after(containers, "start") == b"new"


@pytest.mark.thorough
@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
def test_a_replica_that_a_signal_has_suspended(version, tmp_path):
    with open_rig("process", tmp_path / "state", version) as rig:
        cluster = create(rig)
        rig.command.server(rig.node(REPLICA)).send_signal(signal.SIGSTOP)
        write_and_lose_primary(cluster)
        assert value_after(rig, "start") == b"new"


def test_a_suspended_replica_with_a_password_and_tls(processes):
    processes.ok("--nodes", 2, "--replicas", 1, "--tls", "--generate-password")
    processes.command.server(processes.node(1)).send_signal(signal.SIGSTOP)
    processes.ok("cli", "--node", 0, "SET", "b", "new")
    processes.kill(processes.node(0))
    assert f"killing {processes.node(1)}" in processes.stderr("start")
    assert processes.ok("cli", "GET", "b") == "new\n"


@pytest.mark.thorough
def test_a_frozen_former_primary(processes):
    cluster = create(processes)
    cluster.freeze(PRIMARY, promote=True)
    write_and_lose_primary(cluster, primary=REPLICA)
    assert value_after(processes, "heal") == b"new"


@pytest.mark.thorough
def test_reset_and_a_second_fault_on_the_replica(processes):
    cluster = create(processes)
    cluster.fill_memory(REPLICA)
    cluster.freeze(REPLICA)
    write_and_lose_primary(cluster)
    cluster.reset()
    processes.assert_well()


@pytest.mark.sampled("disabled")
@pytest.mark.parametrize("aof", ["disabled", "deleted", "emptied"])
def test_a_replica_with_the_last_copy_is_woken(processes, aof):
    cluster = create(processes, appendonly="no" if aof == "disabled" else "yes")
    pid = processes.running()[processes.node(REPLICA)]
    cluster.freeze(REPLICA)
    write_and_lose_primary(cluster)
    if aof == "deleted":
        shutil.rmtree(processes.directory / processes.node(PRIMARY) / "appendonlydir")
    if aof == "emptied":
        [file] = (processes.directory / processes.node(PRIMARY)).glob("appendonlydir/*.incr.aof")
        file.write_bytes(b"")
    assert value_after(processes, "heal") == b"old"
    assert processes.running()[processes.node(REPLICA)] == pid


def test_a_replica_is_woken_if_the_primary_had_its_aof_turned_off_manually(processes):
    cluster = create(processes)
    ask(port(cluster, PRIMARY), "CONFIG", "SET", "appendonly", "no")
    processes.fill()
    processes.await_replicas()
    pid = processes.running()[processes.node(REPLICA)]
    cluster.freeze(REPLICA)
    write_and_lose_primary(cluster)
    processes.ok("start", "--node", REPLICA)
    assert processes.running()[processes.node(REPLICA)] == pid
    until(lambda: ask(port(cluster, REPLICA), "ROLE")[0] == "master")
    processes.ok("heal")
    assert processes.kept()
