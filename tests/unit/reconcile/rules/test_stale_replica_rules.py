"""Which frozen replicas are restarted. `p` is the primary, `r` the frozen replica, and `s` a stopped one."""

import pytest

from valkey_bootstrap.reconcile.rules.data_files import DataFiles
from valkey_bootstrap.reconcile.rules.stale_replicas import FailedShard, stale_replicas


def aofs(**written_at):
    return {name: DataFiles(("aof",), has_data=True, written_at=time) for name, time in written_at.items()}


@pytest.mark.parametrize(
    ("lost_since", "files", "names", "is_stale"),
    [
        pytest.param({"r": 1, "p": 2}, {}, "pr", True, id="frozen first"),
        pytest.param({"p": 2}, {}, "pr", True, id="suspended by a signal"),
        pytest.param({"r": 2, "p": 2}, aofs(p=9, r=5), "pr", False, id="frozen together"),
        pytest.param({"r": 1, "p": 2}, {}, "p", False, id="it may become the last copy"),
        pytest.param({"r": 1, "p": 2}, aofs(p=9, r=5), "r", True, id="started alone after a write"),
        pytest.param({"r": 1, "p": 2}, aofs(p=5, r=5), "r", False, id="started alone without a write"),
        pytest.param({"r": 1, "p": 2}, aofs(p=9, r=5), "x", False, id="another shard is started"),
    ],
)
def test_a_frozen_primary(lost_since, files, names, is_stale):
    shard = FailedShard("p", ["r"], {"p", "r"}, files, lost_since)
    assert stale_replicas(shard, set(names)) == ({"r": "p"} if is_stale else {})


@pytest.mark.parametrize(
    ("files", "stale"),
    [
        pytest.param({}, {}, id="no AOF"),
        pytest.param(aofs(p=5, r=5), {"r": "p"}, id="the same time"),
        pytest.param(aofs(p=1, r=5, s=9), {}, id="its AOF was turned off"),
        pytest.param({"p": DataFiles(), **aofs(r=5, s=1)}, {}, id="the last copy"),
        pytest.param({"p": DataFiles(), **aofs(r=5, s=9)}, {"r": "s"}, id="another replica is ahead"),
    ],
)
def test_a_stopped_primary(files, stale):
    assert stale_replicas(FailedShard("p", ["r"], {"r"}, files, {}), {"r"}) == stale
