"""The contract tests run on in-memory servers, on local processes, and on containers."""

from __future__ import annotations

import itertools
import os
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.contract_world import World
from tests.support.engine.containers import image_of, ready_engine
from valkey_bootstrap.reconcile.client import connector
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
) -> AsyncIterator[World]:
    if request.param == "fake":
        servers = FakeServers()
        yield World(FakeRuntime(servers), servers.connector)
        return
    real = partial(connector, timeout=ROUND_TRIP_SECONDS)
    if request.param == "process":
        made = World(ProcessRuntime(tmp_path / "s"), real)
    else:
        request.getfixturevalue("engine_images")
        # The directory in which secrets are stored.
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
        # Names are unique on an engine, and other tests use it at the same time.
        name = f"t{os.getpid()}-{next(_numbers)}"
        runtime = EngineRuntime(image=image_of("valkey-9.1"), pull="never")
        made = World(runtime, real, name=f"{name}t", other=f"{name}u")
    yield made
    for name in (made.name, made.other):
        assert not await made.runtime.remove(name)
