"""The soak test's checker detects errors. Otherwise a passing soak test would mean nothing."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.prerequisites import find_server
from tests.support.raw_client import ask, nodes_known_to
from tests.support.soak.oracle import ExpectedCluster, verify_cluster
from tests.support.soak.scenarios import fault_free_scenario
from tests.support.soak.worlds import ManagedWorld
from tests.support.waiting import until

pytestmark = pytest.mark.servers


@pytest.fixture
def world(tmp_path: Path) -> Iterator[ManagedWorld]:
    # Newer servers pass CLUSTER FORGET on to the other nodes.
    find_server("redis-7.0")
    created = ManagedWorld(fault_free_scenario("create", "redis-7.0", 4, 1), tmp_path)
    created.command.ok(*created.words)
    yield created
    created.close()


def test_it_finds_what_is_wrong(world: ManagedWorld) -> None:
    cluster = world.expected_cluster()
    first, second, third, fourth = (node.port for node in cluster.nodes)
    assert verify_cluster(cluster) == ()
    assert verify_cluster(ExpectedCluster(cluster.nodes, (2, 0))) == (
        "the shards have [1, 1] replicas instead of [0, 2]",
    )

    ask(third, "CONFIG", "SET", "repl-ping-replica-period", 1)
    assert verify_cluster(cluster) == ("soak2: repl-ping-replica-period is 1 instead of 10",)
    ask(third, "CONFIG", "SET", "repl-ping-replica-period", 10)

    ask(first, "SET", "{3}key", "kept")
    assert verify_cluster(cluster) == ("soak0: holds 1 keys",)
    ask(first, "DEL", "{3}key")

    # One node knows one node less than the others do.
    lost = next(line for line in nodes_known_to(second).values() if line.port == fourth)
    ask(first, "CLUSTER", "FORGET", lost.id)
    problems = "\n".join(verify_cluster(cluster))
    assert "soak0: knows 3 nodes" in problems
    assert "soak1" not in problems.replace("['soak1'", "")


def test_it_finds_a_replica_that_is_not_connected(world: ManagedWorld) -> None:
    cluster = world.expected_cluster()
    first, _, _, fourth = (node.port for node in cluster.nodes)
    # Its primary has no password, and refuses any.
    ask(fourth, "CONFIG", "SET", "masterauth", "wrong")
    ask(first, "CLIENT", "KILL", "TYPE", "replica")
    ask(cluster.nodes[1].port, "CLIENT", "KILL", "TYPE", "replica")
    problems = until(lambda: verify_cluster(cluster))
    assert "soak3: its replication link is down" in problems
    assert "has 0 connected replicas instead of 1" in "".join(problems)


def test_it_finds_slots_without_an_owner(world: ManagedWorld) -> None:
    cluster = world.expected_cluster()
    ask(cluster.nodes[0].port, "CLUSTER", "DELSLOTS", 5)
    problems = verify_cluster(cluster)
    assert "16383 slots have an owner" in problems
    assert any(text.startswith("soak1: shows soak0 as") for text in problems)


def test_it_finds_a_node_that_has_exited(world: ManagedWorld) -> None:
    cluster = world.expected_cluster()
    world.kill(3, 0)
    (problem,) = verify_cluster(cluster)
    assert "soak3 cannot be asked" in problem
