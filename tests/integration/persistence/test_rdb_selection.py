"""Without AOF, a shard starts from its latest RDB snapshot, whichever node has it."""

import signal

import pytest

from tests.support.commands.rigs import KEYS, every_mode
from tests.support.raw_client import ask
from tests.support.waiting import until

SHARD = ("--nodes", 2, "--replicas", 1, "--set", "appendonly=no")


def fill_and_stop_the_replica(rig):
    """Return the port of the primary."""
    primary, replica = rig.ports()
    rig.fill()
    until(lambda: ask(replica, "DBSIZE") == KEYS)
    rig.ok("stop", "--node", 1)
    return primary


@pytest.mark.sampled("cluster", "standalone")
@every_mode
def test_the_replica_is_promoted_if_its_primary_has_crashed(rig):
    rig.ok(*SHARD)
    primary, replica = rig.ports()
    rig.fill()
    ask(primary, "SAVE")
    ask(primary, "SET", "last", "write")
    until(lambda: ask(replica, "DBSIZE") == KEYS + 1)
    rig.ok("stop", "--node", 1)
    rig.ok("kill", 0, "--no-wait")
    rig.ok("stop")
    assert "may have the last copy" in rig.error(4, "data-loss", "start", "--node", 0)
    stderr = rig.stderr("start")
    verb = "took" if rig.mode == "cluster" else "takes"
    assert f"{rig.node(1)} {verb} over" in stderr
    assert "is kept as" not in stderr
    assert (ask(replica, "GET", "last"), rig.kept()) == ("write", True)


@pytest.mark.sampled("cluster", "standalone")
@every_mode
def test_a_primary_that_was_emptied_stays_empty(processes):
    rig = processes
    rig.ok(*SHARD)
    primary = fill_and_stop_the_replica(rig)
    ask(primary, "FLUSHALL")
    rig.ok("stop")
    assert "warning" not in rig.stderr("start")
    assert ask(primary, "DBSIZE") == 0


@pytest.mark.sampled("cluster", "standalone")
@every_mode
def test_both_snapshots_are_kept_if_their_order_is_not_known(processes):
    rig = processes
    rig.ok(*SHARD)
    primary = fill_and_stop_the_replica(rig)
    rig.ok("stop")
    # The primary starts a new replication history, which the replica does not know.
    rig.ok("start", "--node", 0)
    ask(primary, "FLUSHALL")
    rig.ok("stop")
    stderr = rig.stderr("start")
    assert "its snapshot is kept as" in stderr
    (kept,) = (rig.directory / "valkey1").glob("kept-*")
    assert f"its snapshot is kept as {kept}" in stderr
    assert ask(primary, "DBSIZE") == 0
    rig.ok("load", kept)
    assert ask(primary, "DBSIZE") == KEYS


@pytest.mark.sampled("cluster")
@every_mode
def test_servers_that_were_only_queried_for_their_keys_stay_in_one_history(processes):
    rig = processes
    rig.ok(*SHARD, "--set", "maxmemory-policy=allkeys-lru")
    # The replica will need a full sync, which a primary delays for five seconds.
    ask(fill_and_stop_the_replica(rig), "SET", "last", "write")
    rig.ok("stop")
    assert "Checked 2 stopped servers" in rig.stderr("set", "maxmemory=100mb")
    assert "warning" not in rig.stderr("start")


@pytest.mark.sampled("standalone")
@every_mode
def test_the_newer_snapshot_of_a_stopped_replica_counts(processes):
    rig = processes
    rig.ok(*SHARD)
    ask(rig.ports()[0], "SAVE")
    fill_and_stop_the_replica(rig)
    rig.kill(rig.node(0))
    rig.ok("start")
    assert rig.kept()


@pytest.mark.sampled("cluster", "standalone")
@every_mode
def test_a_server_that_saves_nothing_warns_of_an_old_snapshot(processes):
    rig = processes
    rig.ok("--nodes", 1, "--set", "appendonly=NO", "--set", 'save=""')
    rig.fill()
    ask(rig.ports()[0], "SAVE")
    rig.ok("stop")
    assert "is starting from its snapshot" in rig.stderr("start")


@pytest.mark.sampled("standalone")
@every_mode
def test_a_trial_of_settings_after_a_crash_keeps_the_newer_snapshot(processes):
    rig = processes
    rig.ok(*SHARD)
    rig.ok("failover", rig.node(1))
    ask(rig.ports()[1], "SAVE")
    rig.fill()
    rig.await_replicas()
    rig.ok("stop", "--node", 0)
    rig.kill(rig.node(1))
    rig.ok("stop")
    rig.ok("set", "timeout=77")
    assert not rig.running()
    rig.ok("start")
    assert rig.kept()


@pytest.mark.sampled("cluster", "standalone")
@every_mode
def test_a_replica_that_ran_alone_does_not_look_newer(processes):
    rig = processes
    rig.ok(*SHARD, "--set", "repl-backlog-ttl=1")
    primary = fill_and_stop_the_replica(rig)
    # Without a backlog, the primary's snapshot has no offset.
    until(lambda: ask(primary, "INFO", "replication")["repl_backlog_active"] == 0)
    ask(primary, "SET", "last", "write")
    rig.ok("stop")
    snapshot = rig.directory / rig.node(1) / "dump.rdb"
    saved_at = snapshot.stat().st_mtime_ns
    rig.ok("set", "timeout=77")
    rig.ok("start", "--node", 1)
    rig.ok("stop")
    assert snapshot.stat().st_mtime_ns == saved_at
    rig.ok("start")
    assert ask(primary, "GET", "last") == "write"


@pytest.mark.sampled("standalone")
@every_mode
def test_the_end_of_serve_keeps_the_snapshot_of_a_replica_that_ran_alone(processes):
    rig = processes
    rig.ok(*SHARD)
    with rig.start("serve") as process:
        try:
            assert process.stdout.readline().startswith("NODE")
            fill_and_stop_the_replica(rig)
            process.send_signal(signal.SIGSTOP)  # `serve` exits if it polls while no server is running
            rig.ok("stop")
            snapshot = rig.directory / rig.node(1) / "dump.rdb"
            saved_at = snapshot.stat().st_mtime_ns
            rig.ok("start", "--node", 1)
        finally:
            process.send_signal(signal.SIGCONT)
            process.send_signal(signal.SIGTERM)
            process.communicate(timeout=60)
    assert process.returncode == 0
    assert snapshot.stat().st_mtime_ns == saved_at


@pytest.mark.sampled("standalone")
@every_mode
def test_a_trial_of_settings_after_a_failover_leaves_the_snapshots_comparable(processes):
    rig = processes
    rig.ok(*SHARD)
    rig.fill()
    rig.ok("failover", rig.node(1))
    rig.ok("stop")
    assert "warning" not in rig.stderr("set", "timeout=77") + rig.stderr("start")
    assert rig.primaries() == [rig.node(1)]
