"""Which data files a shard starts from."""

from dataclasses import replace

import pytest

from valkey_bootstrap.data.rdb_header import UNKNOWN_HEADER, RdbHeader, parse_rdb_header
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, choose_primary, files_to_keep
from valkey_bootstrap.reconcile.rules.data_files import DataFiles
from valkey_bootstrap.reconcile.rules.replication_views import ServerView
from valkey_bootstrap.reconcile.rules.slot_claims import SlotClaim, cluster_shards

RDB = {"appendonly": "no"}
SLOTS = ((0, 100),)
PRIMARY = SlotClaim(SLOTS, 5)
REPLICA = SlotClaim(SLOTS, 0)


def rdb_header(repl_id, offset, saved_at=0, *, has_data=True):
    return RdbHeader(repl_id, offset, saved_at, has_data)


def snapshot(header):
    return DataFiles(("dump.rdb",), has_data=header.has_data, header=header) if header else DataFiles()


def running_replica(**fields):
    return ServerView(id="r", flavor="valkey", version=(9, 1, 0), port=1, follows="p", link="down", **fields)


def choose(copies):
    """Return the cluster nodes that start late, and those whose snapshots are kept."""
    claims = {name: claim for name, (claim, _) in copies.items()}
    [(last, members)] = cluster_shards(claims, ()).items()
    files = {name: snapshot(header) for name, (_, header) in copies.items() if name in members}
    shard = ShardState(last, RDB, files=files, former_primaries=[name for name in members if claims[name].epoch])
    primary = choose_primary(shard)
    return set() if primary == last else set(members) - {primary}, set(files_to_keep(shard, primary, members))


@pytest.mark.parametrize(
    ("of_primary", "of_replica", "outdated", "kept"),
    [
        pytest.param(rdb_header("a", 9), rdb_header("a", 9), set(), set(), id="both stopped well"),
        pytest.param(rdb_header("a", 5), rdb_header("a", 9), {"p"}, set(), id="the primary crashed"),
        pytest.param(None, rdb_header("a", 9), {"p"}, set(), id="it crashed before its first snapshot"),
        pytest.param(None, rdb_header("a", 9, has_data=False), set(), set(), id="there were no keys"),
        pytest.param(rdb_header("a", 5), None, set(), set(), id="the replica crashed"),
        pytest.param(rdb_header("a", 9, has_data=False), rdb_header("a", 5), set(), set(), id="emptied"),
        pytest.param(
            rdb_header("a", 5), rdb_header("a", 9, has_data=False), {"p"}, set(), id="emptied, and then crashed"
        ),
        pytest.param(rdb_header("a", 5, 1), rdb_header("b", 9, 2), {"p"}, {"p"}, id="crashed after a restart"),
        pytest.param(
            rdb_header("b", 9, 2, has_data=False), rdb_header("a", 5, 1), set(), {"r"}, id="emptied after a restart"
        ),
        pytest.param(rdb_header("b", 1, 2), rdb_header("a", 9, 1), set(), {"r"}, id="restarted without its keys"),
        pytest.param(
            rdb_header("a", 5, 1), rdb_header("b", 9, 2, has_data=False), set(), set(), id="no guess deletes keys"
        ),
        pytest.param(UNKNOWN_HEADER, rdb_header("a", 9, 1), set(), {"r"}, id="compressed as a whole"),
        pytest.param(rdb_header("", 0, 2), rdb_header("", 0, 1), set(), {"r"}, id="no history is not the same history"),
    ],
)
def test_a_primary_and_its_replica(of_primary, of_replica, outdated, kept):
    assert choose({"p": (PRIMARY, of_primary), "r": (REPLICA, of_replica)}) == (outdated, kept)


def test_the_latest_of_several_replicas_starts_first_and_other_shards_do_not_count():
    copies = {
        "p": (PRIMARY, rdb_header("a", 1)),
        "late": (REPLICA, rdb_header("a", 9)),
        "early": (REPLICA, rdb_header("a", 5)),
        "other": (SlotClaim(((101, 200),), 0), rdb_header("z", 99, 99)),
    }
    assert choose(copies) == ({"p", "early"}, set())


def test_the_snapshot_of_a_replaced_primary_is_kept_if_its_successor_has_none():
    assert choose({"old": (SlotClaim(SLOTS, 1), rdb_header("a", 9)), "new": (PRIMARY, None)}) == (set(), {"old"})


def test_the_header_of_a_snapshot():
    facts = b"\xfa\x05ctime\xc2\x44\x14\x30\x6b\xfa\x07repl-id\x02ab\xfa\x0brepl-offset\xc1\xfa\x03"
    assert parse_rdb_header(b"VALKEY080" + facts + b"\xfe\x00") == rdb_header("ab", 1018, 0x6B301444)
    assert parse_rdb_header(b"REDIS0010\xff") == rdb_header("", 0, has_data=False)
    assert [parse_rdb_header(each) for each in (b"", b"text", b"VALKEY080" + facts[:-5])] == [None] * 3


@pytest.mark.parametrize(
    ("of_primary", "primary", "kept"),
    [
        pytest.param(rdb_header("a", 9), "p", [], id="clean stop"),
        pytest.param(rdb_header("a", 12), "p", [], id="clean stop while the replica lagged"),
        pytest.param(rdb_header("a", 8), "r", [], id="crash"),
        pytest.param(None, "r", [], id="crash without a snapshot"),
        pytest.param(rdb_header("b", 12), "r", ["p"], id="another replication id"),
    ],
)
def test_a_primary_returns_to_its_running_replica(of_primary, primary, kept):
    shard = ShardState("p", RDB, {"r": running_replica(repl_id="a", offset=9)}, files={"p": snapshot(of_primary)})
    assert choose_primary(shard) == primary
    assert files_to_keep(shard, primary, ["p"]) == kept


def aof(written_at, *, has_data=True, has_earlier_data=True, was_emptied=False):
    return DataFiles(
        ("aof",), has_data=has_data, has_earlier_data=has_data, written_at=written_at, was_emptied=was_emptied
    )


@pytest.mark.parametrize(
    ("files", "responding", "primary"),
    [
        pytest.param({"r": aof(9)}, {}, "r", id="power cut"),
        pytest.param({"r": aof(9)}, {"r": running_replica(keys={"db0": 1})}, "r", id="the replica runs"),
        pytest.param({"r": aof(7), "s": aof(8), "t": aof(9, has_data=False)}, {}, "s", id="several replicas"),
        pytest.param({"r": aof(9)}, {"r": running_replica()}, "p", id="the replica's keys were deleted"),
        pytest.param({"r": aof(9, has_data=False)}, {}, "p", id="both are empty"),
        pytest.param({"r": aof(1)}, {}, "p", id="the replica is older"),
        pytest.param({"p": aof(5, has_data=False), "r": aof(9)}, {}, "p", id="rewritten after FLUSHALL"),
        pytest.param({"p": aof(5), "r": aof(9)}, {}, "p", id="not empty"),
    ],
)
def test_a_primary_with_an_empty_aof(files, responding, primary):
    shard = ShardState("p", {}, responding, files={"p": aof(5, has_data=False, was_emptied=True), **files})
    assert choose_primary(shard) == primary
    assert files_to_keep(shard, primary, shard.files) == []


@pytest.mark.parametrize("responding", [{}, {"r": running_replica()}], ids=["stopped", "running after FLUSHALL"])
def test_a_primary_that_has_only_its_base_file_is_replaced_and_its_aof_kept(responding):
    shard = ShardState("p", {}, responding, files={"p": aof(5, was_emptied=True), "r": aof(9)})
    assert choose_primary(shard) == "r"
    assert files_to_keep(shard, "r", ["p", "r"]) == ["p"]


def writes(numbers):
    return b"".join(b"SET key%d x\r\n" % number for number in numbers)


def appended(tail, written_at=5, rewritten_at=1):
    """Describe an AOF. Its base file has keys if it is newer than that of the first start."""
    times = {"written_at": written_at, "rewritten_at": rewritten_at}
    return DataFiles(("aof",), has_data=True, tail=tail, has_earlier_data=rewritten_at > 1, **times)


def rewritten(tail, written_at=5):
    return appended(tail, written_at, rewritten_at=3)


HALF, ALL = writes(range(500)), writes(range(1000))
LAST = writes(range(900, 1000))
INCR = b"INCR counter\r\n"
LARGE = b"SET large %b\r\n" % HALF.hex().encode()


@pytest.mark.parametrize(
    ("of_primary", "of_replica", "has_crashed", "primary", "kept"),
    [
        pytest.param(appended(ALL), appended(ALL, 5.1), True, "p", [], id="equal"),
        pytest.param(appended(ALL), rewritten(writes(range(990, 1000))), True, "p", [], id="the replica synced late"),
        pytest.param(appended(ALL), appended(HALF, 9), True, "p", [], id="the replica lagged"),
        pytest.param(appended(HALF), appended(ALL, 9), True, "r", [], id="power cut"),
        pytest.param(appended(HALF, 9), appended(ALL), False, "r", [], id="the times mislead"),
        pytest.param(appended(HALF[:-4]), appended(ALL), True, "r", [], id="cut within a command"),
        pytest.param(appended(writes([7]), 9, 8), appended(HALF), True, "p", [], id="rewritten after the replica left"),
        pytest.param(appended(ALL * 2 + HALF), appended(ALL), False, "p", [], id="the same seed data again"),
        pytest.param(appended(HALF), rewritten(writes(range(300, 1000))), True, "r", [], id="the replica rewrote"),
        pytest.param(rewritten(writes(range(300, 500))), appended(ALL), True, "r", [], id="the primary rewrote"),
        pytest.param(rewritten(writes([499])), appended(ALL), True, "r", ["p"], id="one write since its rewrite"),
        pytest.param(appended(INCR * 100), appended(INCR * 200), True, "r", [], id="repeated from the start"),
        pytest.param(appended(INCR * 200), rewritten(INCR * 100), True, "p", ["r"], id="repeated writes, crash"),
        pytest.param(appended(INCR * 200), rewritten(INCR * 100), False, "p", [], id="repeated writes, shutdown"),
        pytest.param(appended(INCR * 200), rewritten(INCR * 100, 9), False, "p", ["r"], id="repeated, and later"),
        pytest.param(appended(LARGE + HALF), rewritten(LAST + LARGE), True, "p", ["r"], id="it ends as p began"),
        pytest.param(appended(LARGE), rewritten(LAST + LARGE), True, "p", ["r"], id="it ends as p does"),
        pytest.param(appended(INCR + HALF), rewritten(INCR), True, "p", ["r"], id="its only write is a repetition"),
        pytest.param(rewritten(LAST + LARGE), appended(LARGE + HALF), True, "p", ["r"], id="p ends as it began"),
        pytest.param(appended(HALF), appended(b"", 9, 9), True, "p", ["r"], id="only a full sync, crash"),
        pytest.param(appended(HALF), appended(b"", 9, 9), False, "p", [], id="only a full sync, shutdown"),
    ],
)
def test_no_longer_aof_is_overwritten(of_primary, of_replica, has_crashed, primary, kept):
    shard = ShardState("p", {}, files={"p": of_primary, "r": of_replica}, has_crashed=has_crashed)
    assert choose_primary(shard) == primary
    assert files_to_keep(shard, primary, shard.files) == kept


@pytest.mark.parametrize(("was_killed", "kept"), [(True, []), (False, ["r"])])
def test_an_injected_kill_beside_a_running_replica_leaves_the_aof_complete(was_killed, kept):
    files = {"p": appended(INCR * 200), "r": rewritten(INCR * 100)}
    shard = ShardState("p", {}, {"r": running_replica()}, files=files, has_crashed=True, was_killed=was_killed)
    assert files_to_keep(shard, choose_primary(shard), ["p"]) == kept


def test_a_power_cut_may_have_followed_an_injected_kill_if_no_replica_runs():
    files = {"p": appended(INCR * 200), "r": rewritten(INCR * 100)}
    shard = ShardState("p", {}, files=files, has_crashed=True, was_killed=True)
    assert files_to_keep(shard, choose_primary(shard), ["p", "r"]) == ["r"]


def test_nothing_is_kept_for_a_start_that_is_refused():
    shard = ShardState("p", {}, files={"p": appended(HALF), "r": appended(ALL)})
    assert files_to_keep(shard, choose_primary(shard), ["p"]) == []


def test_a_replaced_primary_is_kept_also_if_it_starts_later():
    shard = ShardState("p", {}, files={"p": aof(5, was_emptied=True), "r": aof(9)})
    assert files_to_keep(shard, choose_primary(shard), ["r"]) == ["p"]


def test_tails_of_long_aofs_are_compared_whatever_their_rewrites():
    size = len(HALF)
    files = {"p": appended(ALL[-size - 999 : -999], rewritten_at=4), "r": rewritten(ALL[-size:])}
    files = {name: replace(each, is_tail_cut=True) for name, each in files.items()}
    assert choose_primary(ShardState("p", {}, files=files)) == "r"


def test_the_longest_of_several_aofs_wins_whatever_their_times():
    files = {"p": appended(HALF, 9), "r": appended(writes(range(700)), 8), "s": appended(ALL, 7)}
    assert choose_primary(ShardState("p", {}, files=files)) == "s"


@pytest.mark.parametrize(("has_crashed", "primary"), [(False, "p"), (True, "old")])
def test_a_former_primary_returns_only_after_a_crash_of_its_successor(has_crashed, primary):
    files = {"p": appended(HALF), "old": appended(ALL)}
    shard = ShardState("p", {}, files=files, former_primaries=["old"], has_crashed=has_crashed)
    assert choose_primary(shard) == primary
