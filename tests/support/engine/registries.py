"""Image registries for tests on this machine, and images that exist only there."""

from __future__ import annotations

import io
import json
import secrets
import socket
import subprocess
import sys
import tarfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import docker
from docker.errors import ImageNotFound

from tests.support.engine.containers import image_of
from tests.support.network.free_ports import free_block
from tests.support.prerequisites import require_binary
from tests.support.waiting import until

_CONFIG = """
version: 0.1
log: {{level: error}}
storage: {{filesystem: {{rootdirectory: {folder}}}}}
http: {{addr: "127.0.0.1:{port}"}}
"""
_PROXY = Path(__file__).with_name("stalling_proxy.py")
FILLER = 6_000_000
"""The number of random bytes in an image. They make it unique, and cannot be compressed."""


@dataclass(frozen=True, slots=True)
class Registry:
    """A registry on 127.0.0.1, on the host or in another network namespace.

    Args:
        port: where it listens.
        inside: the command prefix that enters that namespace. Empty for the host.
    """

    port: int
    inside: Sequence[str] = ()

    def image(self, name: str = "valkey", tag: str = "9.1") -> str:
        """The full name of an image in this registry."""
        return f"127.0.0.1:{self.port}/x/{name}:{tag}"

    @contextmanager
    def stalling(self, after: int) -> Iterator[tuple[Registry, Callable[[], None]]]:
        """Yield the registry behind a proxy that stalls after `after` bytes, and a function that awaits the stall."""
        port = free_block(1)
        argv = [*self.inside, sys.executable, str(_PROXY), str(port), str(self.port), str(after)]
        with background_process(argv, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            stdout = process.stdout
            assert stdout.readline() == b"ready\n"

            def wait() -> None:
                assert stdout.readline() == b"stalled\n"

            yield Registry(port, self.inside), wait


@contextmanager
def registry(directory: Path, inside: Sequence[str] = ()) -> Iterator[Registry]:
    """An empty registry; Debian calls its package docker-registry."""
    path = require_binary("docker-registry", "docker")
    port = free_block(1)
    config = directory / "registry.yml"
    config.write_text(_CONFIG.format(folder=directory / "registry", port=port))
    with (
        (directory / "registry.log").open("wb") as log,
        background_process([*inside, path, "serve", str(config)], stdout=log, stderr=log),
    ):
        until(lambda: _is_listening(port, inside))
        yield Registry(port, inside)


def _is_listening(port: int, inside: Sequence[str]) -> bool:
    if inside:
        source = f"import socket; socket.create_connection(('127.0.0.1', {port}))"
        return (
            subprocess.run([*inside, sys.executable, "-c", source], stderr=subprocess.DEVNULL, check=False).returncode
            == 0
        )
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


@contextmanager
def background_process(argv: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process, and kill it at the end of the block."""
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def push_unique_image(engine: docker.DockerClient, image: str) -> None:
    """Make a unique image of Valkey 9.1, push it, and remove it from the engine."""
    source = engine.images.get(image_of("valkey-9.1"))
    container = engine.containers.create(source)
    archive = io.BytesIO(b"".join(cast("Iterable[bytes]", container.export())))
    container.remove()
    with tarfile.open(fileobj=archive, mode="a") as tar:
        entry = tarfile.TarInfo("filler")
        entry.size = FILLER
        tar.addfile(entry, io.BytesIO(secrets.token_bytes(FILLER)))
    make_image(engine, image, archive.getvalue(), *(f"ENV {pair}" for pair in source.attrs["Config"]["Env"]))
    try:
        events = list(engine.api.push(image, stream=True, decode=True))
        assert not [line for line in events if "error" in line], events
    finally:
        remove_image(engine, image)


def make_image(engine: docker.DockerClient, image: str, archive: bytes, *changes: str) -> None:
    """Make an image of one layer, with extra instructions as in a Dockerfile."""
    repository, _, tag = image.rpartition(":")
    response = engine.api.import_image_from_data(archive, repository=repository, tag=tag, changes=list(changes))
    assert "error" not in json.loads(response.splitlines()[-1]), response


def remove_image(engine: docker.DockerClient, image: str) -> None:
    """Remove an image, if it is there."""
    with suppress(ImageNotFound):
        engine.images.remove(image)
