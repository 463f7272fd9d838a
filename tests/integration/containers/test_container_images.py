"""Images: missing ones, those without a working server, and those that are pulled from a registry."""

from __future__ import annotations

import io
import json
import os
import select
import signal
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import docker
import pytest

from tests.support.commands.failures import LONG_TIMEOUT, assert_fails_cleanly
from tests.support.engine.containers import ContainerRig, make_container_rig, remove_container_rig
from tests.support.engine.registries import Registry, make_image, push_unique_image, registry, remove_image
from valkey_bootstrap.errors import RuntimeUnavailable
from valkey_bootstrap.events import Event, Reporter
from valkey_bootstrap.runtimes.engine import images
from valkey_bootstrap.runtimes.engine.runtime import EngineRuntime

pytestmark = [pytest.mark.servers, pytest.mark.docker]

SOME = ("--nodes", 1, "--replicas", 0)


# Images that are missing.


@pytest.mark.parametrize(
    ("pull", "words", "advice"),
    [
        ("missing", "could not be pulled: ", "`docker load`"),
        ("always", "could not be pulled: ", "`docker load`"),
        ("never", "was not found locally, and the pull policy is `never`", "omit --pull never"),
    ],
)
def test_an_image_that_does_not_exist(containers: ContainerRig, pull: str, words: str, advice: str) -> None:
    # Nothing listens there, whatever registries this machine reaches.
    image = "127.0.0.1:1/nothing/valkey:9.1"
    stderr = assert_fails_cleanly(containers, 3, *SOME, "--image", image, "--pull", pull, *LONG_TIMEOUT)
    assert image in stderr
    assert words in stderr
    assert "(no-image)" in stderr
    assert advice in stderr.partition("hint: ")[2]


@pytest.mark.parametrize("image", ["Valkey/Valkey", "valkey:", "valkey@sha256:12", "a//b", "valkey:9.1:9.1"])
def test_invalid_image_names(containers: ContainerRig, image: str) -> None:
    stderr = assert_fails_cleanly(containers, 2, *SOME, "--image", image, "--pull", "missing")
    assert f"{image} is not a valid image name" in stderr
    assert "valkey/valkey:9.1" in stderr.partition("hint: ")[2]


# Images without a server that works.


@contextmanager
def temporary_image(containers: ContainerRig, archive: bytes, *changes: str) -> Iterator[str]:
    """An image that is removed at the end of the block."""
    image = f"{containers.name}-image:1"
    make_image(containers.engine, image, archive, *changes)
    try:
        yield image
    finally:
        remove_image(containers.engine, image)


def archive_of(name: str, content: bytes) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        entry = tarfile.TarInfo(name)
        entry.size, entry.mode = len(content), 0o755
        archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


@pytest.mark.sampled("asked")
@pytest.mark.parametrize(
    "claimed", [(), ("ENV VALKEY_VERSION=9.1.0",), ("ENV REDIS_VERSION=7.2.1",)], ids=["asked", "valkey", "redis"]
)
def test_an_image_without_a_server(containers: ContainerRig, claimed: tuple[str, ...]) -> None:
    # The version that an image declares is trusted until its server has to start.
    with temporary_image(containers, archive_of("file", b"text"), *claimed) as image:
        stderr = assert_fails_cleanly(containers, 3, *SOME, "--image", image)
    assert f"the image {image} has neither valkey-server nor redis-server on its PATH (no-server-in-image)" in stderr
    assert "--image valkey/valkey:9.1" in stderr.partition("hint: ")[2]


def test_an_image_whose_server_does_not_run(containers: ContainerRig) -> None:
    with temporary_image(containers, archive_of("bin/valkey-server", b"no program")) as image:
        stderr = assert_fails_cleanly(containers, 3, *SOME, "--image", image)
    assert f"the server in the image {image} did not report its version: " in stderr
    assert "exec format error" in stderr
    assert "(no-server-in-image)" in stderr


@pytest.mark.parametrize(
    ("claim", "server"), [("VALKEY_VERSION=6.2.0", "valkey 6.2.0"), ("REDIS_VERSION=6.2.7", "redis 6.2.7")]
)
def test_an_image_whose_server_is_too_old(containers: ContainerRig, claim: str, server: str) -> None:
    with temporary_image(containers, archive_of("file", b"text"), f"ENV {claim}") as image:
        stderr = assert_fails_cleanly(containers, 3, *SOME, "--image", image)
    assert f"the server in {image} is {server}, but 7.0 or newer is required (server-too-old)" in stderr
    assert "--image valkey/valkey:9.1" in stderr.partition("hint: ")[2]


def test_a_server_is_queried_if_its_image_has_no_version_number(containers: ContainerRig) -> None:
    # Images of the unstable branch have this string instead of a number, so the server is queried for its version.
    source = containers.engine.images.get(containers.command.environment["VALKEY_BOOTSTRAP_IMAGE"])
    container = containers.engine.containers.create(source)
    try:
        container.commit(f"{containers.name}-image", "1", changes="ENV VALKEY_VERSION=unstable")
    finally:
        container.remove()
    try:
        server = containers.json(*SOME, "--dry-run", "--survey", "--image", f"{containers.name}-image:1")["server"]
    finally:
        remove_image(containers.engine, f"{containers.name}-image:1")
    assert (server["flavor"], server["version"][:4]) == ("valkey", "9.1.")


# Images that are pulled.


@pytest.fixture(scope="module")
def own_registry(engine: docker.DockerClient, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    """A registry with one image, which shares no layer with any other."""
    with registry(tmp_path_factory.mktemp("registry")) as local_registry:
        push_unique_image(engine, local_registry.image())
        yield local_registry


@pytest.fixture
def pulled(engine: docker.DockerClient, own_registry: Registry, tmp_path: Path) -> Iterator[ContainerRig]:
    """A command for containers of the registry's image, which the engine does not have yet."""
    rig = make_container_rig(
        engine, tmp_path / "state", VALKEY_BOOTSTRAP_IMAGE=own_registry.image(), VALKEY_BOOTSTRAP_PULL="missing"
    )
    remove_image(engine, own_registry.image())
    yield rig
    remove_container_rig(rig)
    remove_image(engine, own_registry.image())


def pull_events(stderr: str) -> list[dict[str, object]]:
    return [event for event in map(json.loads, stderr.splitlines()) if event.get("phase") == "pull"]


def test_the_progress_of_a_pull_is_reported(pulled: ContainerRig, own_registry: Registry) -> None:
    done = pulled(*SOME, "--progress", "json")
    assert done.returncode == 0, done.stderr
    events = pull_events(done.stderr)
    assert [event["event"] for event in (events[0], events[-1])] == ["phase.started", "phase.finished"]
    assert [events[0]["title"], events[-1]["title"]] == [
        f"Pulling {own_registry.image()}",
        f"Pulled {own_registry.image()}",
    ]
    progress = [event for event in events if event["event"] == "phase.progressed"]
    assert progress
    assert (progress[-1]["done"], progress[-1]["total"]) == (1, 1)
    assert str(progress[-1]["reason"]).endswith(" MB")
    assert {str(container.attrs["Config"]["Image"]) for container in pulled.containers()} == {own_registry.image()}

    # An image that is present is pulled again only on request.
    assert pull_events(pulled(*SOME, "--progress", "json").stderr) == []
    stderr = pulled(*SOME, "--pull", "always").stderr
    assert f"Pulled {own_registry.image()}" in stderr
    pulled.ok("delete")
    pulled.assert_nothing_left()


@pytest.mark.thorough
def test_a_name_that_the_registry_does_not_have(pulled: ContainerRig, own_registry: Registry) -> None:
    for image in (own_registry.image("other"), own_registry.image(tag="0.1")):
        stderr = assert_fails_cleanly(pulled, 3, *SOME, "--image", image)
        assert f"{image} could not be pulled: manifest for {image} not found" in stderr
        assert "check the name and the connection to the registry" in stderr.partition("hint: ")[2]


def read_until_quiet(stream: IO[str]) -> None:
    """Read the stream until it has been idle for a while."""
    while select.select([stream], [], [], 0.5)[0]:
        assert os.read(stream.fileno(), 65536)


@pytest.mark.sampled("2-amid a layer", "15-before")
@pytest.mark.parametrize("after", [0, 2_000_000], ids=["before the first word", "amid a layer"])
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_a_pull_that_stalls_is_interrupted_immediately(
    pulled: ContainerRig, own_registry: Registry, after: int, signum: signal.Signals
) -> None:
    with (
        own_registry.stalling(after) as (slow, stalled),
        pulled.start(*SOME, "--image", slow.image(), "--progress", "json") as process,
    ):
        assert process.stderr is not None
        try:
            stalled()
            read_until_quiet(process.stderr)
            process.send_signal(signum)
            rest = process.stderr.read()
            assert process.wait(60) == 128 + signum, rest
        finally:
            process.kill()
    assert "Traceback" not in rest
    pulled.assert_nothing_left()
    assert pulled.engine.images.list(slow.image()) == []


async def test_a_pull_that_stalls_is_aborted(
    engine: docker.DockerClient, own_registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(images, "PULL_STALL_SECONDS", 0.5)
    events: list[Event] = []
    with own_registry.stalling(2_000_000) as (slow, _):
        runtime = EngineRuntime(image=slow.image(), pull="always")
        with pytest.raises(RuntimeUnavailable, match=r"could not be pulled: no data received for 0\.5 s") as caught:
            await runtime.fetch(None, Reporter("x", events.append))
    assert caught.value.code == "no-image"
    assert f"`docker pull {slow.image()}`" in caught.value.hint
    assert events[0].name == "phase.started"
