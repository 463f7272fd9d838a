"""The arguments that users pass to the API without reading its reference."""

import pytest

from valkey_bootstrap import SpecError, UsageError, blocking

pytestmark = pytest.mark.usefixtures("command")


def count_primaries(cluster):
    return sum(node.role == "primary" for node in cluster.status().nodes)


def test_the_first_argument_may_be_a_name():
    assert blocking.plan("shop", nodes=2) == blocking.plan(name="shop", nodes=2)
    created = blocking.create("shop", nodes=2, runtime="process")
    with blocking.cluster("shop", runtime="process") as reused:
        assert (reused.name, reused.nodes) == ("shop", created.nodes)
    with pytest.raises(UsageError, match="twice"):
        blocking.create("shop", name="other")
    with pytest.raises(TypeError, match="nodes=3"):
        blocking.create(3)


@pytest.mark.parametrize("read_nodes", [lambda c: c.nodes, lambda c: c.status().nodes], ids=["Node", "NodeStatus"])
def test_an_object_names_its_node(read_nodes):
    cluster = blocking.create("shop", runtime="process")
    first, second, *_, last = read_nodes(cluster)
    assert cluster.node(last).name == "shop5"
    assert cluster.logs(last) == cluster.logs(5)
    assert [answer.node for answer in cluster.call("PING", which=last)] == ["shop5"]
    assert [answer.node for answer in cluster.call("PING", which=[first, 2])] == ["shop0", "shop2"]
    [move] = cluster.reshard(first, count=1, sources=second, dry_run=True).moves
    assert (move.source, move.target) == ("shop1", "shop0")
    assert {move.source for move in cluster.rebalance({second: 0}, dry_run=True).moves} == {"shop1"}
    assert cluster.stop(last) == ("shop5",)
    assert cluster.start(last).healthy
    assert cluster.restart(last).healthy
    with cluster.killed(last):
        assert cluster.status().stopped == ("shop5",)
    assert cluster.add_node(replica_of=second).status.nodes[-1].primary == "shop1"
    assert len(cluster.remove_node(read_nodes(cluster)[-1]).status.nodes) == 6
    assert cluster.failover(last).nodes[5].role == "primary"


def test_a_command_may_contain_numbers():
    cluster = blocking.create(nodes=1, runtime="process")
    for value, text in ((7, "7"), (0.5, "0.5")):
        cluster.call("SET", 1, value)
        assert cluster.call("GET", "1")[0].reply == text
    for value in (True, None, ["a"]):
        with pytest.raises(TypeError, match=f"not {type(value).__name__}"):
            cluster.call("SET", "key", value)


def test_scale_takes_the_number_of_primaries():
    cluster = blocking.create(nodes=2, replicas=1, runtime="process")
    cluster.scale(primaries=2)
    assert (count_primaries(cluster), len(cluster.nodes)) == (2, 4)
    blocking.attach(cluster.name, runtime="process").scale(primaries=2, replicas=0)
    cluster.scale(primaries=3)
    assert (count_primaries(cluster), len(cluster.nodes)) == (3, 3)
    with pytest.raises(UsageError, match="cannot be combined"):
        cluster.scale(4, primaries=2)
    with pytest.raises(SpecError, match="primaries: 0"):
        cluster.scale(primaries=0)
    with pytest.raises(TypeError, match="nodes= or primaries="):
        cluster.scale()


def test_added_replicas_do_not_reduce_the_requested_primaries(command):
    cluster = blocking.create(nodes=3, runtime="process")
    cluster.add_node()
    command.ok("scale", "--primaries", 4)
    assert count_primaries(cluster) == 4
