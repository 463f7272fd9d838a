"""With one primary, faults and `failover` need no node, and a single server can be taken down."""

import signal

import pytest
import redis

from tests.support.commands.rigs import every_mode
from tests.support.raw_client import ask
from tests.support.waiting import until
from valkey_bootstrap import UsageError, blocking


@pytest.mark.sampled("process")
@every_mode
def test_the_current_primary_is_the_default(rig):
    cluster = blocking.create(**rig.spec(nodes=2, replicas=1))
    rig.error(2, "usage", "failover", "")
    rig.ok("failover", rig.name)
    with cluster.client() as client:
        with cluster.memory_full() as fault, pytest.raises(redis.ResponseError, match="maxmemory"):
            client.set("key", "lost")
        assert fault.nodes == (rig.node(1),)
        assert client.set("key", "kept")
    cluster.kill(wait=False)
    cluster.failover()
    assert ask(cluster.node(0).address.port, "ROLE")[0] == "master"


@pytest.mark.sampled("process")
def test_a_single_server_is_down_until_heal(rig):
    server = blocking.create(**rig.spec(mode="standalone"))
    server.call("SET", "key", "kept")
    for outage in (server.killed, server.frozen):
        with outage() as fault:
            assert (fault.nodes, fault.successors) == ((server.primary,), {})
            assert server.call("PING", timeout=0.2)[0].error
        assert ask(server.node(0).address.port, "GET", "key") == "kept"
    with server.killed():
        assert "stopped by `kill`" in rig.ok("status")
        assert "no primary responds" in rig.error(4, "not-healthy", "kill")
    with server.memory_full(), pytest.raises(UsageError, match="cannot be frozen"):
        server.freeze()


def test_serve_waits_for_heal(processes, tmp_path):
    healthy = tmp_path / "healthy"
    with processes.command.start("serve", "--mode", "standalone", "--healthy-file", healthy) as serve:
        try:
            until(healthy.exists)
            processes.ok("kill")
            until(lambda: not healthy.exists())
            processes.ok("heal")
            until(healthy.exists)
        finally:
            serve.send_signal(signal.SIGTERM)


def test_a_name_that_looks_like_a_node_gets_the_right_command(processes):
    processes.ok("create", "cache1", "--mode", "standalone")
    assert "kill -c cache1" in processes.error(2, "no-such-node", "kill", "cache1")
