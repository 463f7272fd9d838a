"""Sequences of commands on plain servers and Sentinels, with kills of the commands and of servers in between.

`tests/memory/lifecycle/test_model.py` does the same for clusters. Here the servers are real, since Sentinels act by
themselves.
"""

import random

import pytest

from tests.support.commands.replication_model import STEPS, ReplicatedModel
from tests.support.prerequisites import THOROUGH, find_server
from valkey_bootstrap import Login
from valkey_bootstrap.operations.state.policy_table import CLUSTER_ONLY_ROWS, POLICY_TABLE

MODES = ["standalone", "sentinel"]
SEQUENCES = 12 if THOROUGH else 1
LENGTH = 8


@pytest.fixture
async def model(request, processes, monkeypatch, tmp_path):
    return await ReplicatedModel.create(processes.spec(mode=request.param, replicas=2), monkeypatch, tmp_path)


async def take_random_steps(model, seed):
    chance = random.Random(f"{model.cluster.mode} {seed}")
    for _ in range(LENGTH):
        await model.take(chance.choice(list(STEPS)), killed=chance.choice([None, chance.randint(0, 12)]))


@pytest.mark.parametrize("model", MODES, indirect=True)
@pytest.mark.parametrize("seed", range(SEQUENCES))
async def test_any_sequence_of_steps(model, seed):
    await take_random_steps(model, seed)
    await model.follow_the_advice()


@pytest.mark.sampled("standalone-None")
@pytest.mark.parametrize("acl", [None, "user default on nopass ~* +get"])
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seed", range(SEQUENCES))
async def test_any_sequence_of_steps_with_a_user_on_redis_7(processes, monkeypatch, tmp_path, mode, acl, seed):
    """This server replays transactions with the permissions of the user default."""
    login = Login(generate=True, acl=acl)
    spec = processes.spec(mode=mode, replicas=2, server=find_server("redis-7.0"), user="app", login=login)
    model = await ReplicatedModel.create(spec, monkeypatch, tmp_path)
    await take_random_steps(model, seed)
    await model.take("stop")
    await model.follow_the_advice()


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("model", MODES, indirect=True)
@pytest.mark.parametrize("step", ["failover", "kill and promote", "heal", "start", "stop", "restart", "reset"])
@pytest.mark.sampled("failover-standalone")
async def test_a_command_is_killed_after_each_of_its_effects(model, step):
    effects = 0
    while True:
        if step in ("heal", "start", "reset"):
            await model.take("kill the primary")
            await model.take("election")
        outcome = await model.take(step, killed=effects)
        # In the worst case, the machine goes down with the command.
        if effects % 2:
            await model.take("crash everything")
        await model.follow_the_advice()
        if outcome != "killed":
            break
        effects += 1
    assert effects > 1


@pytest.mark.parametrize("model", MODES, indirect=True)
@pytest.mark.parametrize("fault", ["kill and promote", "freeze and promote"])
@pytest.mark.sampled("kill and promote-sentinel")
async def test_the_former_primary_is_started_first(model, fault):
    model.required_acks = 0  # no step may lose a write
    for step in (fault, "stop", "start the first server", "start the third server", "start the second server"):
        assert await model.take(step) == "done", model
    await model.follow_the_advice()


@pytest.mark.parametrize("model", MODES, indirect=True)
@pytest.mark.sampled("sentinel")
async def test_a_successor_is_killed_after_its_full_sync(model):
    assert await model.take("kill a successor after its full sync") == "done", model
    await model.follow_the_advice()


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("model", MODES, indirect=True)
@pytest.mark.parametrize("killed", [None, 1, 4])
@pytest.mark.sampled("None-standalone")
async def test_each_step_between_two_resets(model, killed):
    # A password would make the remaining resets verify their connections, so it comes last.
    for step in sorted(STEPS, key=lambda step: step == "set a password"):
        assert await model.take("reset") == "done", model
        if await model.take(step, killed) == "killed" and step == "set a password":
            await model.take(step)  # until then, a reset is refused
        assert await model.take("reset") == "done", model


def test_the_steps_cover_the_table():
    commands = {row.split()[0] for row in POLICY_TABLE.keys() - CLUSTER_ONLY_ROWS}
    assert commands <= {step.split()[0] for step in STEPS}
