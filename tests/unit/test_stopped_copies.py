"""Which snapshot of a shard counts at a start."""

import pytest

from valkey_bootstrap.data.snapshot_head import UNKNOWN_MOMENT, SnapshotHead, read_head
from valkey_bootstrap.reconcile.rules.returning import Claim
from valkey_bootstrap.reconcile.rules.stopped_copies import Copy, choose_copies

SLOTS = ((0, 100),)
PRIMARY = Claim(SLOTS, 5)
REPLICA = Claim(SLOTS, 0)


def head(history, offset, saved_at=0, *, has_data=True):
    return SnapshotHead(history, offset, saved_at, has_data)


def choose(copies):
    """Return the nodes that start late, and those whose snapshots are kept."""
    choice = choose_copies(copies, copies, {})
    return set(choice.outdated), {rival.node for rival in choice.rivals}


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
    assert choose({"p": Copy(PRIMARY, of_primary), "r": Copy(REPLICA, of_replica)}) == (outdated, kept)


def test_the_latest_of_several_replicas_starts_first_and_other_shards_do_not_count():
    copies = {
        "p": Copy(PRIMARY, head("a", 1)),
        "late": Copy(REPLICA, head("a", 9)),
        "early": Copy(REPLICA, head("a", 5)),
        "other": Copy(Claim(((101, 200),), 0), head("z", 99, 99)),
    }
    assert choose(copies) == ({"p", "early"}, set())


def test_the_snapshot_of_a_replaced_primary_is_kept_if_its_successor_has_none():
    assert choose({"old": Copy(Claim(SLOTS, 1), head("a", 9)), "new": Copy(PRIMARY, None)}) == (set(), {"old"})


def test_the_head_of_a_snapshot():
    facts = b"\xfa\x05ctime\xc2\x44\x14\x30\x6b\xfa\x07repl-id\x02ab\xfa\x0brepl-offset\xc1\xfa\x03"
    assert read_head(b"VALKEY080" + facts + b"\xfe\x00") == head("ab", 1018, 0x6B301444)
    assert read_head(b"REDIS0010\xff") == head("", 0, has_data=False)
    assert [read_head(each) for each in (b"", b"text", b"VALKEY080" + facts[:-5])] == [None] * 3
