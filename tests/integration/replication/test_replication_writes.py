"""No acknowledged write is lost when servers without cluster mode change roles or stop, even if a replica lags.

The clients of a demoted primary are disconnected, and get no error reply.
"""

from contextlib import ExitStack, contextmanager

import anyio
import pytest
import redis

from tests.support.commands.rigs import open_rig
from tests.support.raw_client import ask
from tests.support.waiting import until
from valkey_bootstrap import NotConverged, blocking
from valkey_bootstrap.operations.drivers.replication import failover

LONGER_THAN_A_TEST = "600000"  # milliseconds


def port(node):
    return node.addresses.host.port


def info(node):
    return ask(port(node), "INFO")


def hold_replication(replica):
    """Make a replica lag. It responds and keeps its link, but applies no write."""
    ask(port(replica), "CLIENT", "PAUSE", LONGER_THAN_A_TEST, "WRITE")


def resume_replication(replica):
    ask(port(replica), "CLIENT", "UNPAUSE")


def everywhere(cluster, key):
    return all(answer.reply == 1 for answer in cluster.call("EXISTS", key))


@contextmanager
def connection_to(node):
    """Provide a connection that can send a command without waiting for the reply."""
    connection = redis.Connection(host="127.0.0.1", port=port(node), protocol=2, socket_timeout=60)
    connection.connect()
    try:
        yield connection
    finally:
        connection.disconnect()


def switch_to_lagging_replica(cluster, while_waiting):
    """Promote the first replica, which misses the key `late`. Call `while_waiting` when the command waits for it.

    The lag has to begin after the command's readiness check. The second replica delays the end of that check.
    """
    primary, successor, other = cluster.nodes[:3]
    is_lagging = False

    def observe(event):
        nonlocal is_lagging
        reason = event.fields.get("reason", "")
        if "has not caught up with" not in reason:
            return
        if not is_lagging and successor.name not in reason:
            hold_replication(successor)
            ask(port(primary), "SET", "late", "1")
            resume_replication(other)
            is_lagging = True
        elif is_lagging and successor.name in reason:
            while_waiting()

    hold_replication(other)
    cluster.failover(successor.name, observer=observe)


def test_a_switchover_pauses_writes_until_the_successor_has_caught_up(processes):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=2))
    primary, successor, _ = cluster.nodes
    answered = []

    with connection_to(primary) as writer, connection_to(primary) as idle:

        def write_once():
            if answered:
                return
            writer.send_command("SET", "during", "1")
            until(lambda: writer.can_read() or info(primary)["blocked_clients"])
            answered.append(writer.can_read())
            resume_replication(successor)

        switch_to_lagging_replica(cluster, write_once)
        assert answered == [False]
        # Clients look for the new primary when their connection is closed.
        idle.send_command("PING")
        with pytest.raises(redis.ConnectionError):
            idle.read_response()
    assert cluster.status().primary.name == successor.name
    assert everywhere(cluster, "late")


@contextmanager
def expect_dropped_clients(node, blocking_command=("BRPOP", "jobs", 0)):
    """Assert that a blocked client and a subscriber lose their connections during the block, without any reply."""
    with connection_to(node) as worker, connection_to(node) as subscriber:
        subscriber.send_command("SUBSCRIBE", "news")
        subscriber.read_response()
        worker.send_command(*blocking_command)
        until(lambda: info(node)["blocked_clients"])
        yield
        for client in (worker, subscriber):
            with pytest.raises(redis.ConnectionError):
                client.read_response()


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
def test_a_demoted_primary_drops_its_clients(tmp_path, version):
    with open_rig("process", tmp_path / "state", version) as rig:
        first, second = blocking.create(**rig.spec(mode="standalone", replicas=1)).nodes
        with expect_dropped_clients(first):
            rig.ok("failover", second.name)
        ask(port(first), "REPLICAOF", "NO", "ONE")
        with expect_dropped_clients(first):
            assert "was a second primary" in rig.stderr("start")


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["standalone", "sentinel"])
@pytest.mark.slow
def test_every_command_that_demotes_a_primary_drops_its_clients(rig, mode):
    first, second, *_ = blocking.create(**rig.spec(mode=mode, replicas=1)).nodes
    for command in (("restart",), ("set", "databases=20"), ("failover", second.name)):
        with expect_dropped_clients(first):
            rig.ok(*command)
    with expect_dropped_clients(second):
        rig.ok("reset", rig.name)
    for fault in ("kill", "freeze"):
        rig.ok(fault, first.name)
        with expect_dropped_clients(second):
            rig.ok("heal")


def test_clients_that_reconnect_before_the_promotion_are_dropped_again(processes, monkeypatch):
    cluster = blocking.create(**processes.spec(mode="sentinel", replicas=1, sentinels=1))
    primary = cluster.nodes[0]
    give_roles = failover.assign_roles

    with expect_dropped_clients(primary), ExitStack() as stack:

        async def reconnect_first(*arguments):
            readers = expect_dropped_clients(primary, ("XREAD", "BLOCK", 0, "STREAMS", "events", "$"))
            await anyio.to_thread.run_sync(stack.enter_context, readers)
            await give_roles(*arguments)

        monkeypatch.setattr(failover, "assign_roles", reconnect_first)
        cluster.failover(1)


@pytest.mark.sampled("multi")
@pytest.mark.parametrize(
    "obstacle",
    [
        "ACL SETUSER default -multi",
        "ACL SETUSER default -exec",
        "ACL SETUSER default -@transaction",
        "CONFIG SET maxmemory 1",
    ],
)
def test_a_demoted_primary_drops_its_clients_without_a_transaction(processes, obstacle):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=1))
    primary, replica = cluster.nodes
    ask(port(primary), *obstacle.split())
    with expect_dropped_clients(primary):
        assert cluster.failover(replica.name).primary.name == replica.name


def test_a_switchover_finishes_if_clients_cannot_be_dropped(processes):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=1))
    primary, replica = cluster.nodes
    ask(port(primary), "ACL", "SETUSER", "default", "-client|kill")
    assert "its clients are still connected" in processes.stderr("failover", replica.name)
    assert cluster.status().primary.name == replica.name


def test_a_switchover_is_aborted_if_the_successor_does_not_catch_up(processes):
    patient = {"down-after-milliseconds": LONGER_THAN_A_TEST}
    cluster = blocking.create(**processes.spec(mode="sentinel", replicas=2, sentinels=1, sentinel_settings=patient))
    primary, successor, *_ = cluster.nodes
    with pytest.raises(NotConverged, match="so it remains the primary"):
        switch_to_lagging_replica(cluster, lambda: None)
    assert info(primary)["paused_actions"] == "none"
    resume_replication(successor)
    assert cluster.wait().primary.name == primary.name
    until(lambda: everywhere(cluster, "late"))


def test_a_switchover_is_refused_beside_a_second_primary(processes):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=2))
    cluster.call("REPLICAOF", "NO", "ONE", which=2)
    assert "second primary" in processes.error(4, "not-healthy", "failover", processes.node(1))


def test_a_primary_that_was_replaced_while_frozen_acknowledges_no_write(processes):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=1))
    # This primary was started as a replica.
    cluster.failover(1)
    with connection_to(cluster.nodes[1]) as writer:
        cluster.freeze(1)
        writer.send_command("SET", "lost", "1")
        cluster.heal()
        with pytest.raises(redis.ConnectionError):
            writer.read_response()


def test_kill_promotes_the_replica_with_the_most_writes(processes):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=2))
    primary, lagging, current = cluster.nodes
    hold_replication(lagging)
    ask(port(primary), "SET", "late", "1")
    until(lambda: ask(port(current), "EXISTS", "late"))
    assert cluster.kill(0).successors == {primary.name: current.name}


def test_failover_of_a_stopped_primary_promotes_the_replica_with_the_most_writes(processes):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=2))
    primary, stale, current = cluster.nodes
    cluster.stop(stale.name)
    ask(port(primary), "SET", "late", "1")
    cluster.stop(primary.name)
    cluster.start(stale.name)
    assert cluster.failover(primary.name).primary.name == current.name
    assert ask(port(stale), "EXISTS", "late")


@pytest.mark.parametrize("damaged", ['{"prim', '{"primary": "unknown", "epoch": 99}'])
def test_a_switchover_survives_a_crash_and_a_corrupt_record_of_the_old_primary(processes, damaged):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=1))
    old, new = cluster.nodes
    cluster.failover(new.name)
    processes.kill(old.name)
    ask(port(new), "SET", "late", "1")
    processes.kill(new.name)
    (processes.directory / old.name / "primary.json").write_text(damaged)
    assert "takes over" not in processes.stderr("start")
    assert everywhere(cluster, "late")
