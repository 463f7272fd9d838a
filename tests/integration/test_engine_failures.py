"""An engine that dies, and one whose disk is full: one clear error, and a way to recover."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import docker
import pytest

from tests.support.commands.failures import PATIENT, at_moment, refused
from tests.support.engine.containers import Containers, remove
from tests.support.engine.own_engine import OwnEngine, into, own_engine
from tests.support.engine.registries import push_new, registry

pytestmark = [
    pytest.mark.servers,
    pytest.mark.docker,
    pytest.mark.root,
    pytest.mark.xdist_group("own-engine"),
]

SOME = ("--nodes", 2, "--replicas", 0)


@pytest.fixture(scope="module")
def shared(engine: docker.DockerClient) -> Iterator[OwnEngine]:
    with own_engine(engine, size="150m") as own:
        yield own


@pytest.fixture
def own(shared: OwnEngine) -> OwnEngine:
    """The engine, running and with free disk space."""
    shared.make_room()
    shared.ensure()
    return shared


@pytest.fixture
def theirs(own: OwnEngine, tmp_path: Path) -> Iterator[Containers]:
    """A command for containers of that engine."""
    made = own.containers(tmp_path / "state")
    yield made
    own.make_room()
    own.ensure()
    remove(made)


# An engine that dies.


@pytest.mark.sampled("start")
@pytest.mark.parametrize(
    "moment",
    # At later moments, the cluster is ready before the command notices that the engine is gone.
    [{"event": "phase.started", "phase": "network"}, {"event": "node.started"}],
    ids=["network", "start"],
)
def test_an_engine_that_dies_midway(theirs: Containers, own: OwnEngine, moment: dict[str, str]) -> None:
    outcome = at_moment(theirs, moment, own.end, *SOME, *PATIENT)
    assert outcome.code == 3, outcome.events
    assert outcome.error["code"] in ("engine-gone", "no-engine")
    assert f"Docker Engine answers at {own.host}" in outcome.error["message"] or (
        f"the Docker Engine at {own.host} ended the connection" in outcome.error["message"]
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
def test_an_engine_that_is_stopped_midway(theirs: Containers, own: OwnEngine) -> None:
    # The engine stops the servers first, and either failure may be noticed.
    outcome = at_moment(theirs, {"event": "node.started"}, lambda: own.end(signal.SIGTERM), *SOME, *PATIENT)
    assert outcome.code in (3, 5), outcome.events
    assert outcome.error["message"]
    own.start()
    theirs.ok("delete")
    theirs.assert_nothing_left()


@pytest.mark.thorough
def test_an_engine_that_dies_during_a_pull(theirs: Containers, own: OwnEngine, tmp_path: Path) -> None:
    with registry(tmp_path, into(own.pid)) as whole:
        push_new(own.client, whole.image())
        with whole.stalling(2_000_000) as (slow, _):
            outcome = at_moment(
                theirs,
                {"event": "phase.progressed", "phase": "pull"},
                own.end,
                *SOME,
                *PATIENT,
                *("--pull", "always", "--image", slow.image()),
            )
    assert outcome.code == 3
    assert outcome.error["code"] == "engine-gone"
    assert f"the Docker Engine at {own.host} ended the connection" in outcome.error["message"]
    own.start()
    # The command could not release its lock. The next one sees that the owner has exited.
    theirs.ok("delete")
    theirs.assert_nothing_left()


# An engine whose disk is full.


@pytest.mark.sampled("[0]")
@pytest.mark.parametrize("left", [0, 16, 40, 80])
def test_a_full_disk(theirs: Containers, own: OwnEngine, left: int) -> None:
    # An engine that never had a cluster would fail at the first step, with nothing to remove.
    theirs.ok(*SOME)
    theirs.ok("delete")
    own.fill(left)
    told = refused(theirs, 3, *SOME)
    assert "error: Docker has no space left to " in told
    assert "(no-space)" in told
    assert "`docker system df`" in told.partition("hint: ")[2]
    assert "Nothing is left" in told, told


@pytest.mark.thorough
@pytest.mark.slow
def test_a_disk_that_becomes_full_while_servers_start(theirs: Containers, own: OwnEngine) -> None:
    outcome = at_moment(theirs, {"event": "node.started"}, own.fill_up, *SOME, "--timeout", 6)
    # Servers crash or no longer start. Whether that shows before the deadline depends on what the engine can still
    # record.
    assert outcome.code in (3, 5, 6), outcome.events
    if outcome.code == 3:
        assert outcome.error["code"] == "no-space"
        theirs.assert_nothing_left()
        return
    assert any(name.startswith(theirs.name) for name in outcome.error["nodes"])
    if not outcome.of("rollback.finished"):
        # An engine without space may be too slow to remove everything in time. Then the command says what helps.
        assert f"`valkey-bootstrap delete {theirs.name}`" in outcome.of("warning.raised")[-1]["message"]
        # The lock needs some space, too.
        own.make_room()
        theirs.ok("delete")
        theirs.assert_nothing_left()
        return
    (finished,) = outcome.of("rollback.finished")
    assert finished["left"] == []
    # The logs may lack the reason, since a full disk has no room for it.
    assert list(Path(finished["logs"]).iterdir())
    theirs.assert_nothing_left()


@pytest.mark.thorough
def test_a_disk_too_full_for_an_image(theirs: Containers, own: OwnEngine, tmp_path: Path) -> None:
    with registry(tmp_path, into(own.pid)) as found:
        push_new(own.client, found.image())
        own.fill(1024)
        told = refused(theirs, 3, *SOME, "--pull", "missing", "--image", found.image())
    assert f"error: Docker has no space left to pull {found.image()} (no-space)" in told
