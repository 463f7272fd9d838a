"""Which servers are probed for the script bug of Valkey 9, and which replies show it."""

import pytest

from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.rules.script_bug import may_have_script_bug, shows_script_bug
from valkey_bootstrap.reconcile.rules.views import ClusterView, NodeView


@pytest.mark.parametrize(
    ("view", "expected"),
    [
        (ClusterView("id", "valkey", (9, 0, 3)), True),
        (ClusterView("id", "valkey", (8, 1, 1)), False),
        (ClusterView("id", "redis", (9, 0, 0)), False),
        (NodeView("", "valkey", (9, 1, 0)), False),
    ],
)
def test_only_valkey_9_in_cluster_mode_is_probed(view, expected):
    assert may_have_script_bug(view) == expected


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        ("ERR Command 'ping' in script attempted to access keys that don't hash to the same slot script: 5cc1", True),
        ("ERR Attempted to access a non local key in a cluster node script: on @user_script:1.", True),
        ("NOPERM User default has no permissions to run the 'eval_ro' command", False),
    ],
    ids=["9.0.3", "9.1.0", "forbidden"],
)
def test_the_wording_of_each_version_is_recognized(error, expected):
    assert shows_script_bug(ServerError(error)) == expected
