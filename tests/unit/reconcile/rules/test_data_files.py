"""What the files of an AOF hold."""

import pytest

from valkey_bootstrap.reconcile.rules.data_files import AofFacts, AofManifest, describe_aof

EMPTY_BASE = b"REDIS0010\xff"
BASE_WITH_KEYS = b"REDIS0010\xfe\x00"
SELECT = b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n"


def describe(base, tail, *, appended_at=2.0, is_rewritten=False):
    manifest = AofManifest("manifest", "base.rdb", ["incr"], is_rewritten)
    return describe_aof(AofFacts(manifest, base, [tail], {"base.rdb": 1.0, "incr": appended_at, "manifest": 3.0}))


@pytest.mark.parametrize(
    ("files", "has_data", "was_emptied", "written_at"),
    [
        pytest.param(describe(EMPTY_BASE, b"x", appended_at=9), True, False, 9, id="writes"),
        pytest.param(describe(BASE_WITH_KEYS, b""), True, False, 2, id="no write since a rewrite"),
        pytest.param(describe(EMPTY_BASE, b"", is_rewritten=True), False, False, 2, id="flushed and rewritten"),
        pytest.param(describe(BASE_WITH_KEYS, b"", appended_at=9), True, True, 1, id="emptied"),
        pytest.param(describe(BASE_WITH_KEYS, bytes(9), appended_at=9), True, True, 1, id="only zeros"),
        pytest.param(describe(EMPTY_BASE, b""), False, True, 1, id="never written, or emptied with its time"),
    ],
)
def test_a_usable_aof(files, has_data, was_emptied, written_at):
    assert files.usable
    assert (files.has_data, files.was_emptied, files.written_at) == (has_data, was_emptied, written_at)


def test_missing_files_are_corruption():
    assert describe(b"", b"x").corruption == "base.rdb is empty or missing"
    assert describe(EMPTY_BASE, b"", appended_at=0).corruption == "incr is missing"


def test_zeros_at_the_end_are_no_writes():
    assert describe(EMPTY_BASE, b"\0x\0\0").tail == b"\0x"


def test_only_the_select_that_begins_a_file_is_ignored():
    assert describe(EMPTY_BASE, SELECT + b"x" + SELECT).tail == b"x" + SELECT


MULTI, EXEC = b"*1\r\n$5\r\nMULTI\r\n", b"*1\r\n$4\r\nEXEC\r\n"
ADDITIONS = {
    "a transaction with PUBLISH": lambda number, write: MULTI + write + EXEC,
    "timestamps": lambda number, write: b"#TS:%d\r\n" % number + write,
    "headers": lambda number, write: b"#HDR:v1;len:%d;reploff:%d;\r\n" % (len(write), number) + write,
}


def writes(count, size=1):
    return [b"*3\r\n$3\r\nSET\r\n$6\r\n%06d\r\n$%d\r\n%b\r\n" % (key, size, b"x" * size) for key in range(count)]


def aof(content):
    return describe(EMPTY_BASE, content, appended_at=9)


@pytest.mark.parametrize("addition", ADDITIONS)
def test_the_longer_aof_is_found_wherever_the_other_one_ends(addition):
    replica = aof(SELECT + b"".join(writes(4)))
    entries = [ADDITIONS[addition](number, write) for number, write in enumerate(writes(4))]
    primary = SELECT + b"".join(entries)
    for length in range(len(SELECT + entries[0]), len(primary)):
        assert replica.continues(aof(primary[:length])), primary[:length]
    assert not replica.continues(aof(primary))
    assert aof(primary).covers(replica)


@pytest.mark.parametrize("cut", [3, 20])
def test_a_tail_may_begin_inside_a_transaction(cut, monkeypatch):
    monkeypatch.setattr("valkey_bootstrap.reconcile.rules.data_files.TAIL_BYTES", 4000)
    primary = b"".join(MULTI + write + EXEC for write in writes(200)[100:])[cut : cut + 4000]
    replica = b"".join(writes(200))[-4000:]
    assert aof(replica).continues(aof(primary))


def test_a_value_that_looks_like_a_transaction_hides_no_write():
    content = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$15\r\n" + MULTI + b"\r\n"
    assert aof(content + b"".join(writes(2))).continues(aof(content + writes(1)[0]))


@pytest.mark.parametrize(("count", "expected"), [(1, False), (100, True)])
def test_only_many_matching_writes_prove_that_an_aof_is_shorter(count, expected):
    shorter = describe(BASE_WITH_KEYS, b"".join(writes(100 + count)[100:]))
    assert aof(b"".join(writes(300))).contains(shorter) is expected
