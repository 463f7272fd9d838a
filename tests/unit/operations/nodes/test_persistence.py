"""When a command has to wait for a server's data files."""

import pytest

from valkey_bootstrap.operations.nodes.persistence import is_saving

IDLE = {
    "rdb_bgsave_in_progress": "0",
    "aof_rewrite_in_progress": "0",
    "aof_rewrite_scheduled": "0",
    "aof_last_bgrewrite_status": "ok",
}
FAILED = {"aof_last_bgrewrite_status": "err"}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        pytest.param({}, False, id="idle"),
        pytest.param({"rdb_bgsave_in_progress": "1"}, True, id="snapshot"),
        pytest.param({"aof_rewrite_in_progress": "1"}, True, id="rewrite"),
        pytest.param({"aof_rewrite_scheduled": "1"}, True, id="scheduled rewrite"),
        pytest.param(FAILED | {"aof_rewrite_in_progress": "1"}, True, id="retry"),
        pytest.param(FAILED | {"aof_rewrite_scheduled": "1"}, False, id="scheduled retry, as on a full disk"),
    ],
)
def test_a_server_is_saving_until_its_files_are_written_or_that_has_failed(fields, expected):
    assert is_saving(IDLE | fields) == expected
