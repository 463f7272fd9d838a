"""The contract tests run on in-memory servers, on local processes, and on containers."""

from __future__ import annotations

import itertools
import os
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.contract_world import ContractWorld
from tests.support.engine.containers import image_of, ready_engine
from valkey_bootstrap.reconcile.connections.resp import connector
from valkey_bootstrap.runtimes.engine.runtime import EngineRuntime
from valkey_bootstrap.runtimes.process import ProcessRuntime
from valkey_bootstrap.testing import FakeRuntime, FakeServers

ROUND_TRIP_SECONDS = 3.0
WORLDS = [
    "fake",
    pytest.param("process", marks=pytest.mark.servers),
    pytest.param("docker", marks=[pytest.mark.servers, pytest.mark.docker]),
]
_numbers = itertools.count()


@pytest.fixture(scope="session")
def engine_images() -> None:
    """An engine with images of test servers."""
    ready_engine()


@pytest.fixture(params=WORLDS)
async def world(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ContractWorld]:
    if request.param == "fake":
        servers = FakeServers()
        yield ContractWorld(FakeRuntime(servers), servers.connector)
        return
    real_connector = partial(connector, timeout=ROUND_TRIP_SECONDS)
    if request.param == "process":
        instance = ContractWorld(ProcessRuntime(tmp_path / "s"), real_connector)
    else:
        request.getfixturevalue("engine_images")
        # The directory in which secrets are stored.
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
        # Names are unique on an engine, and other tests use it at the same time.
        name = f"t{os.getpid()}-{next(_numbers)}"
        runtime = EngineRuntime(image=image_of("valkey-9.1"), pull="never")
        instance = ContractWorld(runtime, real_connector, name=f"{name}t", other=f"{name}u")
    yield instance
    for name in (instance.name, instance.other):
        assert not await instance.runtime.remove(name)
