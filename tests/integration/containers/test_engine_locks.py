"""The lock on a name that all users of an engine share."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator

import docker
import pytest

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.runtimes.engine import locks

pytestmark = pytest.mark.docker

TAKE_AND_DIE = """
import os, sys
import docker
from valkey_bootstrap.runtimes.engine import locks
locks.acquire(docker.from_env().api, sys.argv[1])
os._exit(0)
"""


@pytest.fixture
def name(engine: docker.DockerClient) -> Iterator[str]:
    name = f"lock-{os.getpid()}x"
    yield name
    if exists(engine, name):
        engine.api.remove_volume(locks.lock_volume_name(name))


def exists(engine: docker.DockerClient, name: str) -> bool:
    volumes = engine.api.volumes(filters={"name": locks.lock_volume_name(name)})["Volumes"] or []
    return any(each["Name"] == locks.lock_volume_name(name) for each in volumes)


def test_a_lock_is_taken_once_and_removed_afterwards(engine: docker.DockerClient, name: str) -> None:
    mark = locks.acquire(engine.api, name)
    with pytest.raises(Conflict) as caught:
        locks.acquire(engine.api, name)
    assert caught.value.code == "busy"
    assert f"`docker volume rm {locks.lock_volume_name(name)}`" in caught.value.hint
    locks.release(engine.api, name, "somebody else's mark")
    assert exists(engine, name)
    locks.release(engine.api, name, mark)
    assert not exists(engine, name)
    locks.release(engine.api, name, mark)


def test_the_lock_of_a_killed_command_is_ignored(engine: docker.DockerClient, name: str) -> None:
    subprocess.run([sys.executable, "-c", TAKE_AND_DIE, name], check=True, timeout=60)
    assert exists(engine, name)
    locks.release(engine.api, name, locks.acquire(engine.api, name))
    assert not exists(engine, name)


def test_a_released_lock_that_the_engine_still_has_is_ignored(
    engine: docker.DockerClient, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mark = locks.acquire(engine.api, name)
    # As if the process had released the lock while the engine was down: the engine still has it.
    locks._held_tokens.discard(mark)
    again = locks.acquire(engine.api, name)
    assert again != mark
    locks.release(engine.api, name, again)


@pytest.mark.parametrize(
    "owner", [json.dumps({"pid": 1, "started": 1.0, "machine": "another machine"}), "null", "[]", "x", "{}"]
)
def test_a_lock_of_an_unknown_owner_holds(engine: docker.DockerClient, name: str, owner: str) -> None:
    engine.api.create_volume(
        locks.lock_volume_name(name), labels={locks.LOCK_ID_LABEL: "theirs", locks.OWNER_LABEL: owner}
    )
    with pytest.raises(Conflict):
        locks.acquire(engine.api, name)
    locks.release(engine.api, name, "ours")
    assert exists(engine, name)
