"""After a failover and a stop, no order of starting a shard's nodes loses the successor's keys."""

import subprocess
from itertools import permutations

import pytest

from tests.support.commands.rigs import every_mode, open_rig
from tests.support.raw_client import ask
from tests.support.waiting import until
from valkey_bootstrap import Conflict, blocking

every_order = pytest.mark.parametrize("order", list(permutations(["former", "successor", "replica"])), ids="-".join)
with_and_without_aof = pytest.mark.parametrize("appendonly", ["yes", "no"])


def fail_over_and_stop(cluster, *, promote=True):
    """Return the nodes of the first shard by their roles. Only the former primary lacks the new value of `b`."""
    former = cluster.node(0).name
    replicas = {node.name for node in cluster.status().nodes if node.primary == former}
    ask(cluster.node(former).address.port, "SET", "b", "old")
    ask(cluster.node(former).address.port, "SAVE")
    successor = cluster.kill(former, promote=promote).successors[former]
    assert ask(cluster.node(successor).address.port, "SET", "b", "new")
    cluster.stop()
    [replica] = replicas - {successor}
    return {"former": former, "successor": successor, "replica": replica}


def start_in_order(cluster, nodes, order):
    refusals = []
    for role in order:
        try:
            cluster.start(nodes[role])
        except Conflict as error:
            refusals.append((role, error.code))
    is_refused = cluster.mode == "cluster" and order[0] == "former"
    assert refusals == ([("former", "data-loss")] if is_refused else [])
    cluster.start()
    assert ask(cluster.node(nodes["successor"]).address.port, "GET", "b") == "new"


@pytest.mark.sampled("cluster-yes-former-successor", "cluster-no-replica-former", "standalone-no-former-replica")
@every_order
@with_and_without_aof
@every_mode
def test_after_a_promotion(processes, appendonly, order):
    cluster = blocking.create(**processes.spec(nodes=3, replicas=2, settings={"appendonly": appendonly}))
    start_in_order(cluster, fail_over_and_stop(cluster), order)


@pytest.mark.thorough
@every_order
@with_and_without_aof
def test_after_an_election(processes, appendonly, order):
    cluster = blocking.create(**processes.spec(nodes=9, replicas=2, settings={"appendonly": appendonly}))
    start_in_order(cluster, fail_over_and_stop(cluster, promote=False), order)


@pytest.mark.sampled("yes")
@with_and_without_aof
def test_a_former_primary_that_docker_has_started_becomes_a_replica(containers, appendonly):
    cluster = blocking.create(**containers.spec(nodes=3, replicas=2, settings={"appendonly": appendonly}))
    nodes = fail_over_and_stop(cluster)
    subprocess.run(["docker", "start", nodes["former"]], check=True, capture_output=True)
    assert f"{nodes['former']} was replaced by {nodes['successor']}" in containers.stderr("start")
    assert containers.ask(nodes["successor"], "GET", "b") == "new"


def test_a_former_primary_that_could_be_elected_waits_for_its_successor(processes):
    cluster = blocking.create(**processes.spec(nodes=3, replicas=2, settings={"cluster-replica-validity-factor": 0}))
    nodes = fail_over_and_stop(cluster)
    cluster.start(nodes["replica"])
    assert f"start {nodes['successor']} first" in processes.error(4, "data-loss", "start", "--node", nodes["former"])
    start_in_order(cluster, nodes, ["successor", "former"])


@pytest.mark.thorough
@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
def test_a_replica_that_missed_the_failover_delays_no_start(version, tmp_path):
    with open_rig("process", tmp_path / "state", version) as rig:
        cluster = blocking.create(**rig.spec(nodes=9, replicas=2))
        cluster.stop(5)
        nodes = fail_over_and_stop(cluster)
        cluster.start(*(node.name for node in cluster.nodes[1:] if node.name != nodes["successor"]))
        start_in_order(cluster, nodes, ["replica", "former"])


def test_a_failover_to_a_stale_server_keeps_the_files_of_the_primary(processes):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=2))
    nodes = fail_over_and_stop(cluster)
    cluster.start(nodes["former"])
    assert "is kept as" in processes.stderr("failover", nodes["former"])
    cluster.start()
    [kept] = (processes.directory / nodes["successor"]).glob("kept-*/*.incr.aof")
    assert b"new" in kept.read_bytes()


def test_no_replica_of_another_shard_replaces_a_stopped_primary(processes):
    """A replica would migrate after 5 s, so before the primary is flagged as failed."""
    cluster = blocking.create(**processes.spec(nodes=9, replicas=2, settings={"cluster-node-timeout": 7000}))
    assert not cluster.settings().by_hand
    cluster.stop(5)
    nodes = fail_over_and_stop(cluster)
    others = [node for node in cluster.nodes if node.name not in nodes.values()]
    cluster.start(*(node.name for node in others))
    until(lambda: "cluster_slots_fail:5461" in cluster.call("CLUSTER", "INFO", which=1)[0].reply)
    successor_port = cluster.node(nodes["successor"]).address.port
    for node in others:
        assert ask(node.address.port, "ROLE")[2] != successor_port
    start_in_order(cluster, nodes, ["replica", "former"])
