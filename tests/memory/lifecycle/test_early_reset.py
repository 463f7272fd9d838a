"""When a handle's later resets may replace only the data."""

import pytest

import valkey_bootstrap
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.lifecycle.reset import ResetOptions, reset
from valkey_bootstrap.operations.state.preview import Preview


@pytest.fixture
async def cluster(command):
    """A handle that has been reset before."""
    handle = await valkey_bootstrap.create(name="shop", nodes=6)
    await handle.reset()
    return handle


async def test_a_dry_run_deletes_nothing(command, cluster):
    command.fill()
    preview = Preview("shop")
    reporter = Reporter("shop", None)
    options = ResetOptions(60, history=cluster._reset_history)
    await reset(cluster._deployment, cluster.plan, reporter, options, preview=preview)
    assert command.kept()
    assert preview.steps


async def test_a_fault_that_leaves_the_cluster_healthy_is_undone(cluster):
    await cluster.fill_memory(0)
    await cluster.reset()
    assert (await cluster.status()).faults == ()


async def test_the_roles_from_before_an_ended_fault_are_forgotten(command, cluster):
    async def stored_roles():
        (record,) = await command.runtime.inventory("shop")
        return record.state.before_faults.shards

    await cluster.kill(5)
    await cluster.start()
    assert await stored_roles()
    await cluster.reset()
    assert not await stored_roles()
