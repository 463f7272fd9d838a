"""The error of a command whose cluster is deleted while it runs."""

import pytest

import valkey_bootstrap
from valkey_bootstrap.operations.observe.liveness import check_alive
from valkey_bootstrap.testing import FakeRuntime, FakeServers


@pytest.mark.parametrize(
    ("mode", "flags"), [("cluster", "--nodes 2"), ("standalone", "--mode standalone"), ("sentinel", "--mode sentinel")]
)
async def test_the_hint_recreates_the_same_mode(mode, flags):
    plan = valkey_bootstrap.plan(name="shop", mode=mode, nodes=2, replicas=1)
    with pytest.raises(valkey_bootstrap.NodeFailed) as caught:
        await check_alive(plan, {"shop0"}, FakeRuntime(FakeServers()))
    assert f"`valkey-bootstrap create shop {flags} --replicas 1`" in caught.value.hint
