"""Without append-only files, the latest snapshot of a shard counts at a start, whichever node has it."""

import pytest

from tests.support.asking import ask
from tests.support.commands.rigs import KEYS
from tests.support.waiting import until

pytestmark = pytest.mark.servers

SHARD = ("--nodes", 2, "--replicas", 1, "--set", "appendonly=no")


def fill_and_stop_the_replica(rig):
    """Return the port of the primary."""
    primary, replica = rig.ports()
    rig.fill()
    until(lambda: ask(replica, "DBSIZE") == KEYS)
    rig.ok("stop", "--node", 1)
    return primary


def test_the_replica_leads_if_its_primary_has_crashed(rig):
    rig.ok(*SHARD)
    primary, replica = rig.ports()
    rig.fill()
    ask(primary, "SAVE")
    ask(primary, "SET", "last", "write")
    rig.ok("kill", 0, "--no-wait")
    rig.ok("stop")
    assert "may have the last copy" in rig.error(4, "data-loss", "start", "--node", 0)
    told = rig.stderr("start")
    assert f"{rig.node(1)} took over" in told
    assert "is kept as" not in told
    assert (ask(replica, "GET", "last"), rig.kept()) == ("write", True)


def test_a_primary_that_was_emptied_stays_empty(processes):
    rig = processes
    rig.ok(*SHARD)
    primary = fill_and_stop_the_replica(rig)
    ask(primary, "FLUSHALL")
    rig.ok("stop")
    assert "warning" not in rig.stderr("start")
    assert ask(primary, "DBSIZE") == 0


def test_both_snapshots_are_kept_if_their_order_is_not_known(processes):
    rig = processes
    rig.ok(*SHARD)
    primary = fill_and_stop_the_replica(rig)
    rig.ok("stop")
    # The primary begins another history, of which the replica knows nothing.
    rig.ok("start", "--node", 0)
    ask(primary, "FLUSHALL")
    rig.ok("stop")
    told = rig.stderr("start")
    (kept,) = (rig.folder / "valkey1").glob("kept-*")
    assert f"its snapshot is kept as {kept}" in told
    assert ask(primary, "DBSIZE") == 0
    rig.ok("load", kept)
    assert ask(primary, "DBSIZE") == KEYS


def test_servers_that_were_only_asked_for_their_keys_stay_in_one_history(processes):
    rig = processes
    rig.ok(*SHARD, "--set", "maxmemory-policy=allkeys-lru")
    # The replica will need a full copy, which a primary delays for five seconds.
    ask(fill_and_stop_the_replica(rig), "SET", "last", "write")
    rig.ok("stop")
    assert "Asked 2 stopped servers" in rig.stderr("set", "maxmemory=100mb")
    assert "warning" not in rig.stderr("start")
