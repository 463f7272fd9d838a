"""A handle prepares its seed commands once, and later resets behave as if it had read them again."""

from unittest.mock import Mock

import pytest

from tests.support.commands.rigs import every_mode
from valkey_bootstrap import NodeFailed, blocking
from valkey_bootstrap.data.script import BATCH_LINES, read_line_batch

SEED = """\
# a comment
SET "a b" "\\xff\\n"
INCR count

SCRIPT LOAD "return 2"
EVAL "return redis.call('INCR', KEYS[1])" 1 count
SET expiring 1 EX 1000
"""
LIST_LENGTH = BATCH_LINES + 1


@pytest.fixture
def seed(tmp_path):
    file = tmp_path / "seed.txt"
    file.write_text(SEED + "".join(f"RPUSH list {number}\n" for number in range(LIST_LENGTH)) + "SADD last 1\n")
    return file


@pytest.fixture
def reading(monkeypatch):
    spy = Mock(wraps=read_line_batch)
    monkeypatch.setattr("valkey_bootstrap.operations.transfer.run_script.read_line_batch", spy)
    return spy


def assert_seeded(cluster):
    with cluster.client() as client:
        assert (client.get("a b"), client.incr("count"), client.scard("last")) == (b"\xff\n", 3, 1)
        assert client.lrange("list", 0, -1) == [b"%d" % number for number in range(LIST_LENGTH)]
        assert client.ttl("expiring") > 900
        assert not client.exists("edited")


@every_mode
def test_later_resets_read_nothing_and_ignore_edits(processes, seed, reading):
    cluster = blocking.create(**processes.spec(replicas=1), from_=seed)
    seed.write_text("SET edited 1\n")
    for _ in range(2):
        reading.reset_mock()
        cluster.reset()
        assert_seeded(cluster)
    assert not reading.called

    cluster.reset(from_=seed)
    with cluster.client() as client:
        assert (client.exists("edited"), client.exists("count")) == (1, 0)
    cluster.reset()
    assert_seeded(cluster)


def test_an_error_is_the_same_with_and_without_the_cache(processes, seed):
    cluster = blocking.create(**processes.spec(nodes=3, replicas=0), from_=seed)
    errors = []
    for _ in range(2):
        cluster.call("ACL", "SETUSER", "default", "-sadd")
        with pytest.raises(NodeFailed, match=f"line {LIST_LENGTH + 8} failed: NOPERM") as raised:
            cluster.reset()
        errors.append(str(raised.value))
        cluster.call("ACL", "SETUSER", "default", "+sadd")
        cluster.reset()  # the failed load has cached nothing
        assert_seeded(cluster)
    assert errors[0] == errors[1]


@pytest.mark.parametrize("limit", ["MAX_CACHED_COMMANDS", "MAX_CACHED_BYTES"])
def test_the_limits_apply_to_all_files_together(processes, tmp_path, reading, monkeypatch, limit):
    file = tmp_path / "seed.txt"
    file.write_text("INCR count\n" * 10)
    size_of_one = 10 if limit == "MAX_CACHED_COMMANDS" else file.stat().st_size
    monkeypatch.setattr(f"valkey_bootstrap.operations.transfer.source_summary.{limit}", size_of_one)
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=0), from_=[file, file])
    cluster.reset()
    reading.reset_mock()
    cluster.reset()
    assert reading.called
    with cluster.client() as client:
        assert client.get("count") == b"20"
