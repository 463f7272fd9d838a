"""`create` and `reset` fail if servers accept a write, and do not show its effect."""

import pytest

import valkey_bootstrap
from valkey_bootstrap import NodeFailed


def test_a_primary_that_loses_the_test_write_fails_the_readiness_check(command, monkeypatch):
    monkeypatch.setattr(command.servers.simulation, "put", lambda *_: None)
    stderr = command.fails(5, "--nodes", 1)
    assert "(proof-failed)" in stderr
    assert "returned None for a key that was just written" in stderr


async def test_a_reset_fails_if_replicas_do_not_confirm_that_they_are_empty(command, monkeypatch):
    cluster = await valkey_bootstrap.create(name="shop", nodes=2, replicas=1)
    monkeypatch.setattr(command.servers.simulation, "wait", lambda _name: 0)
    with pytest.raises(NodeFailed) as caught:
        await cluster.reset()
    assert (caught.value.code, caught.value.nodes) == ("replicas-late", {"shop0": "0 of 1 replica confirmed"})
