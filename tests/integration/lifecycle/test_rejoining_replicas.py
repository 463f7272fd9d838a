"""A restarted replica syncs without waiting for a server's timer, and is ready when the command returns."""

import signal

import pytest

from tests.support.commands.rigs import every_mode, phase_reached
from tests.support.raw_client import ask
from valkey_bootstrap import blocking

PAIR = ("--nodes", 2, "--replicas", 1)


def assert_synced_at_once(rig, replica, primary):
    assert "Bio thread" not in rig.log(replica), "a sync that goes to disk is loaded a second late"
    assert "swapdb" not in (rig.directory / replica / "valkey.conf").read_text()
    assert rig.assert_well()[replica]["primary"] == primary


@pytest.mark.parametrize("command", ["restart --node 1", "start --node 1", "start"])
def test_a_replica_loads_its_sync_from_the_socket(processes, command):
    processes.ok(*PAIR)
    processes.fill()
    processes.ok("stop", "--node", 1)
    processes.ok(*command.split())
    assert_synced_at_once(processes, processes.node(1), processes.node(0))


def test_a_new_replica_loads_its_sync_from_the_socket(processes):
    processes.ok("--nodes", 1)
    processes.fill()
    processes.ok("add-node", "--replica-of", 0)
    assert_synced_at_once(processes, processes.node(1), processes.node(0))


@pytest.mark.parametrize("following", [None, "start --node 1", "set timeout=5"])
def test_an_interrupted_start_leaves_no_override(processes, following):
    signum = signal.SIGKILL if following else signal.SIGINT
    processes.ok(*PAIR)
    processes.ok("stop", "--node", 1)
    code, _ = processes.disturbed(
        "start", "--node", 1, when=phase_reached("start", 1), then=lambda process: process.send_signal(signum)
    )
    assert code != 0
    if following:
        processes.ok(*following.split())
    processes.ok("wait")
    assert_synced_at_once(processes, processes.node(1), processes.node(0))


def test_a_failover_works_straight_after_the_primary_was_started(processes):
    cluster = blocking.create(**processes.spec(nodes=6, replicas=1))
    processes.fill()
    cluster.stop(0)
    assert cluster.start(0).healthy
    assert cluster.failover(0).healthy
    assert processes.kept()


@every_mode
def test_killing_all_nodes_straight_after_a_restart_loses_no_key(processes):
    cluster = blocking.create(**processes.spec(nodes=2, replicas=1))
    processes.fill()
    cluster.restart()
    processes.kill()
    cluster.start()
    assert processes.kept()


def test_a_replica_is_promoted_only_with_a_complete_aof(processes):
    """It lacks the keys that were written while it was stopped, until its AOF is rewritten."""
    cluster = blocking.create(**processes.spec(nodes=2, replicas=1))
    cluster.stop(1)
    processes.fill()
    cluster.start()
    port = cluster.node(1).address.port
    ask(port, "CONFIG", "SET", "rdb-key-save-delay", 3000)
    cluster.call("BGREWRITEAOF", which=1)
    cluster.failover(1)
    assert ask(port, "INFO", "persistence")["aof_rewrite_in_progress"] == 0
