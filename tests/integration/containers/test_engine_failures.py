"""An engine that dies, and one whose disk is full: one clear error, and a way to recover."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import docker
import pytest

from tests.support.commands.failures import LONG_TIMEOUT, assert_fails_cleanly, run_with_trigger
from tests.support.engine.containers import ContainerRig, remove_container_rig
from tests.support.engine.isolated_engine import IsolatedEngine, isolated_engine, netns_prefix
from tests.support.engine.registries import push_unique_image, registry

pytestmark = [
    pytest.mark.servers,
    pytest.mark.docker,
    pytest.mark.root,
    pytest.mark.xdist_group("own-engine"),
]

SOME = ("--nodes", 2, "--replicas", 0)


@pytest.fixture(scope="module")
def shared(engine: docker.DockerClient) -> Iterator[IsolatedEngine]:
    with isolated_engine(engine, size="150m") as own:
        yield own


@pytest.fixture
def own(shared: IsolatedEngine) -> IsolatedEngine:
    """The engine, running and with free disk space."""
    shared.free_disk_space()
    shared.ensure()
    return shared


@pytest.fixture
def theirs(own: IsolatedEngine, tmp_path: Path) -> Iterator[ContainerRig]:
    """A command for containers of that engine."""
    rig = own.containers(tmp_path / "state")
    yield rig
    own.free_disk_space()
    own.ensure()
    remove_container_rig(rig)


# An engine that dies.


@pytest.mark.sampled("start")
@pytest.mark.parametrize(
    "moment",
    # At later moments, the cluster is ready before the command notices that the engine is gone.
    [{"event": "phase.started", "phase": "network"}, {"event": "node.started"}],
    ids=["network", "start"],
)
def test_an_engine_that_dies_midway(theirs: ContainerRig, own: IsolatedEngine, moment: dict[str, str]) -> None:
    outcome = run_with_trigger(theirs, moment, own.end, *SOME, *LONG_TIMEOUT)
    assert outcome.code == 3, outcome.events
    assert outcome.error["code"] in ("engine-gone", "no-engine")
    assert f"cannot connect to the Docker Engine at {own.host}" in outcome.error["message"] or (
        f"the Docker Engine at {own.host} closed the connection" in outcome.error["message"]
    )
    # The command cannot know what is left, but says how to remove it.
    assert f'"{theirs.name}" could not be deleted: ' in outcome.messages
    assert own.host in outcome.messages
    assert f"`valkey-bootstrap delete {theirs.name}`" in outcome.messages
    assert "(no-engine)" in theirs.fails(3, "delete")

    # The deletion is necessary: the engine forgets a container that it was starting, and this one keeps its
    # address and its port. A cluster on the same network could not use them.
    own.start()
    theirs.ok("delete")
    theirs.assert_nothing_left()
    theirs.ok(*SOME)
    theirs.ok("status", "--exit-code")
    theirs.ok("delete")


@pytest.mark.thorough
def test_an_engine_that_is_stopped_midway(theirs: ContainerRig, own: IsolatedEngine) -> None:
    # The engine stops the servers first, and either failure may be noticed.
    outcome = run_with_trigger(theirs, {"event": "node.started"}, lambda: own.end(signal.SIGTERM), *SOME, *LONG_TIMEOUT)
    assert outcome.code in (3, 5), outcome.events
    assert outcome.error["message"]
    own.start()
    theirs.ok("delete")
    theirs.assert_nothing_left()


@pytest.mark.thorough
def test_an_engine_that_dies_during_a_pull(theirs: ContainerRig, own: IsolatedEngine, tmp_path: Path) -> None:
    with registry(tmp_path, netns_prefix(own.pid)) as whole:
        push_unique_image(own.client, whole.image())
        with whole.stalling(2_000_000) as (slow, _):
            outcome = run_with_trigger(
                theirs,
                {"event": "phase.progressed", "phase": "pull"},
                own.end,
                *SOME,
                *LONG_TIMEOUT,
                *("--pull", "always", "--image", slow.image()),
            )
    assert outcome.code == 3
    assert outcome.error["code"] == "engine-gone"
    assert f"the Docker Engine at {own.host} closed the connection" in outcome.error["message"]
    own.start()
    # The command could not release its lock. The next one sees that the owner has exited.
    theirs.ok("delete")
    theirs.assert_nothing_left()


# An engine whose disk is full.


@pytest.mark.sampled("[0]")
@pytest.mark.parametrize("left", [0, 16, 40, 80])
def test_a_full_disk(theirs: ContainerRig, own: IsolatedEngine, left: int) -> None:
    # An engine that never had a cluster would fail at the first step, with nothing to remove.
    theirs.ok(*SOME)
    theirs.ok("delete")
    own.fill(left)
    stderr = assert_fails_cleanly(theirs, 3, *SOME)
    assert "error: Docker has no space left to " in stderr
    assert "(no-space)" in stderr
    assert "`docker system df`" in stderr.partition("hint: ")[2]
    assert "Nothing is left" in stderr, stderr


@pytest.mark.thorough
@pytest.mark.slow
def test_a_disk_that_becomes_full_while_servers_start(theirs: ContainerRig, own: IsolatedEngine) -> None:
    outcome = run_with_trigger(theirs, {"event": "node.started"}, own.fill_up, *SOME, "--timeout", 6)
    # Servers crash or no longer start. Whether that shows before the deadline depends on what the engine can still
    # record.
    assert outcome.code in (3, 5, 6), outcome.events
    if outcome.code == 3:
        assert outcome.error["code"] == "no-space"
        theirs.assert_nothing_left()
        return
    assert any(name.startswith(theirs.name) for name in outcome.error["nodes"]), outcome.error
    if not outcome.of("rollback.finished"):
        # An engine without space may be too slow to remove everything in time. Then the command says what helps.
        assert f"`valkey-bootstrap delete {theirs.name}`" in outcome.of("warning.raised")[-1]["message"]
        # The lock needs some space, too.
        own.free_disk_space()
        theirs.ok("delete")
        theirs.assert_nothing_left()
        return
    (finished,) = outcome.of("rollback.finished")
    assert finished["left"] == []
    # The logs may lack the reason, since a full disk has no room for it.
    assert list(Path(finished["logs"]).iterdir())
    theirs.assert_nothing_left()


@pytest.mark.thorough
def test_a_disk_too_full_for_an_image(theirs: ContainerRig, own: IsolatedEngine, tmp_path: Path) -> None:
    with registry(tmp_path, netns_prefix(own.pid)) as local_registry:
        push_unique_image(own.client, local_registry.image())
        own.fill(1024)
        stderr = assert_fails_cleanly(theirs, 3, *SOME, "--pull", "missing", "--image", local_registry.image())
    assert f"error: Docker has no space left to pull {local_registry.image()} (no-space)" in stderr
