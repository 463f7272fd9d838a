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
