"""Which data files a shard starts from."""

import pytest

from valkey_bootstrap.data.rdb_header import UNKNOWN_MOMENT, RdbHeader, read_head
from valkey_bootstrap.reconcile.rules.choose_primary import DataFiles, ShardState, choose_primary, files_to_keep
from valkey_bootstrap.reconcile.rules.replication_views import ServerView
from valkey_bootstrap.reconcile.rules.slot_claims import SlotClaim, cluster_shards

RDB = {"appendonly": "no"}
SLOTS = ((0, 100),)
PRIMARY = SlotClaim(SLOTS, 5)
REPLICA = SlotClaim(SLOTS, 0)


def head(history, offset, saved_at=0, *, has_data=True):
    return RdbHeader(history, offset, saved_at, has_data)


def snapshot(found):
    return DataFiles(("dump.rdb",), has_data=found.has_data, head=found) if found else DataFiles()


def running_replica(**fields):
    return ServerView(id="r", flavor="valkey", version=(9, 1, 0), port=1, follows="p", link="down", **fields)


def choose(copies):
    """Return the cluster nodes that start late, and those whose snapshots are kept."""
    claims = {name: claim for name, (claim, _) in copies.items()}
    [(last, members)] = cluster_shards(claims, ()).items()
    files = {name: snapshot(found) for name, (_, found) in copies.items() if name in members}
    shard = ShardState(last, RDB, files=files, ineligible=[name for name in members if claims[name].epoch])
    primary = choose_primary(shard)
    return set() if primary == last else set(members) - {primary}, set(files_to_keep(shard, primary, members))


@pytest.mark.parametrize(
    ("of_primary", "of_replica", "outdated", "kept"),
    [
        pytest.param(head("a", 9), head("a", 9), set(), set(), id="both stopped well"),
        pytest.param(head("a", 5), head("a", 9), {"p"}, set(), id="the primary crashed"),
        pytest.param(None, head("a", 9), {"p"}, set(), id="it crashed before its first snapshot"),
        pytest.param(None, head("a", 9, has_data=False), set(), set(), id="there were no keys"),
        pytest.param(head("a", 5), None, set(), set(), id="the replica crashed"),
        pytest.param(head("a", 9, has_data=False), head("a", 5), set(), set(), id="emptied"),
        pytest.param(head("a", 5), head("a", 9, has_data=False), {"p"}, set(), id="emptied, and then crashed"),
        pytest.param(head("a", 5, 1), head("b", 9, 2), {"p"}, {"p"}, id="crashed after a restart"),
        pytest.param(head("b", 9, 2, has_data=False), head("a", 5, 1), set(), {"r"}, id="emptied after a restart"),
        pytest.param(head("b", 1, 2), head("a", 9, 1), set(), {"r"}, id="restarted without its keys"),
        pytest.param(head("a", 5, 1), head("b", 9, 2, has_data=False), set(), set(), id="no guess deletes keys"),
        pytest.param(UNKNOWN_MOMENT, head("a", 9, 1), set(), {"r"}, id="compressed as a whole"),
        pytest.param(head("", 0, 2), head("", 0, 1), set(), {"r"}, id="no history is not the same history"),
    ],
)
def test_a_primary_and_its_replica(of_primary, of_replica, outdated, kept):
    assert choose({"p": (PRIMARY, of_primary), "r": (REPLICA, of_replica)}) == (outdated, kept)


def test_the_latest_of_several_replicas_starts_first_and_other_shards_do_not_count():
    copies = {
        "p": (PRIMARY, head("a", 1)),
        "late": (REPLICA, head("a", 9)),
        "early": (REPLICA, head("a", 5)),
        "other": (SlotClaim(((101, 200),), 0), head("z", 99, 99)),
    }
    assert choose(copies) == ({"p", "early"}, set())


def test_the_snapshot_of_a_replaced_primary_is_kept_if_its_successor_has_none():
    assert choose({"old": (SlotClaim(SLOTS, 1), head("a", 9)), "new": (PRIMARY, None)}) == (set(), {"old"})


def test_the_head_of_a_snapshot():
    facts = b"\xfa\x05ctime\xc2\x44\x14\x30\x6b\xfa\x07repl-id\x02ab\xfa\x0brepl-offset\xc1\xfa\x03"
    assert read_head(b"VALKEY080" + facts + b"\xfe\x00") == head("ab", 1018, 0x6B301444)
    assert read_head(b"REDIS0010\xff") == head("", 0, has_data=False)
    assert [read_head(each) for each in (b"", b"text", b"VALKEY080" + facts[:-5])] == [None] * 3


@pytest.mark.parametrize(
    ("of_primary", "primary", "kept"),
    [
        pytest.param(head("a", 9), "p", [], id="clean stop"),
        pytest.param(head("a", 12), "p", [], id="clean stop while the replica lagged"),
        pytest.param(head("a", 8), "r", [], id="crash"),
        pytest.param(None, "r", [], id="crash without a snapshot"),
        pytest.param(head("b", 12), "r", ["p"], id="another replication id"),
    ],
)
def test_a_primary_returns_to_its_running_replica(of_primary, primary, kept):
    shard = ShardState("p", RDB, {"r": running_replica(repl_id="a", offset=9)}, files={"p": snapshot(of_primary)})
    assert choose_primary(shard) == primary
    assert files_to_keep(shard, primary, ["p"]) == kept


@pytest.mark.parametrize(
    ("with_data", "answering", "starting", "kept"),
    [
        pytest.param("r", {}, "pr", ["r"], id="only the primary's is empty"),
        pytest.param("r", {}, "p", ["r"], id="the replica starts later"),
        pytest.param("r", {}, "r", [], id="the primary starts later"),
        pytest.param("pr", {}, "pr", [], id="none is empty"),
        pytest.param("", {}, "pr", [], id="both are empty"),
        pytest.param("r", {"r": running_replica(keys={"db0": 1})}, "p", ["r"], id="the replica runs"),
        pytest.param("r", {"r": running_replica()}, "p", [], id="its keys were deleted"),
    ],
)
def test_an_empty_aof(with_data, answering, starting, kept):
    files = {name: DataFiles(("aof",), has_data=name in with_data) for name in "pr"}
    shard = ShardState("p", {}, answering, files=files)
    assert choose_primary(shard) == "p"
    assert files_to_keep(shard, "p", set(starting)) == kept
