"""Servers that load a module, which is given by its path or found in an image."""

from __future__ import annotations

import io
import re
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands.real import Command
from tests.support.engine.containers import ContainerRig, image_of
from tests.support.engine.registries import remove_image
from tests.support.raw_client import ask
from tests.support.server_module import build_module

pytestmark = pytest.mark.servers

OFFICIAL = {
    "valkey-9.1": ("/usr/lib/valkey/tiny.so", 'ENTRYPOINT ["bundle-docker-entrypoint.sh"]'),
    "redis-7.0": (
        "/usr/local/lib/redis/modules/tiny.so",
        'ENV REDIS_VERSION=8.0.0\nENTRYPOINT ["docker-entrypoint.sh"]',
    ),
}
"""By server: where valkey/valkey-bundle and redis:8 have their modules, and how these images are recognised."""


@pytest.fixture(scope="session")
def tiny(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The path of a module."""
    return build_module(tmp_path_factory.mktemp("module"))


def loaded(port: int) -> dict[str, list[str]]:
    """The modules of a server: path -> arguments. Valkey 9.1 has one for Lua, which no file contains."""
    modules = [dict(zip(each[::2], each[1::2], strict=True)) for each in ask(port, "MODULE", "LIST")]
    return {each["path"]: each["args"] for each in modules if each["name"] != "lua"}


def all_loaded(command: Command | ContainerRig) -> list[dict[str, list[str]]]:
    nodes: list[dict[str, Any]] = command.json("status")["nodes"]
    return [loaded(int(node["addresses"]["host"].rpartition(":")[2])) for node in nodes]


@pytest.mark.sampled("valkey-9.1")
def test_every_node_loads_the_module_and_new_ones_too(command: Command, server: str, tiny: Path) -> None:
    module = f"{tiny} one 'two words'"
    command.ok("--nodes", 2, "--base-port", "auto", "--server", server, "--module", module)
    command.ok("add-node", "--replica-of", 0)
    command.ok("stop")
    command.ok("start")
    assert all_loaded(command) == [{str(tiny): ["one", "two words"]}] * 3
    # This module does not allow the jobs with which Valkey 9 moves slots.
    command.ok("reshard", "--to", 1, "--count", 10)
    command.ok("delete")


def test_a_module_that_cannot_be_loaded_is_named_with_the_reason(command: Command, tmp_path: Path) -> None:
    missing = tmp_path / "no.so"
    stderr = command.fails(5, "--nodes", 2, "--base-port", "auto", "--module", missing)
    reason = "cannot open shared object file: No such file or directory"
    assert f"stopped unexpectedly: it cannot load the module {missing}: {reason}" in stderr
    assert "(server-module)" in stderr
    command.assert_nothing_left()


@pytest.fixture(params=OFFICIAL)
def bundle(containers: ContainerRig, tiny: Path, request: pytest.FixtureRequest) -> Iterator[tuple[str, str]]:
    """An image with a shell, and with a module where an official image has its own. Yields both names."""
    module, recognised_by = OFFICIAL[request.param]
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path, file in ((module, tiny), ("/bin/sh", Path("/bin/sh").resolve())):
            archive.add(file, path)
        # The image may have only the libraries of its server.
        listed = subprocess.run(["ldd", "/bin/sh"], capture_output=True, text=True, timeout=60, check=True).stdout
        for library in re.findall(r"(/\S+) \(0x", listed):
            archive.add(Path(library).resolve(), library)
    image = f"{containers.name}-bundle"
    container = containers.engine.containers.create(image_of(request.param))
    try:
        assert container.put_archive("/", buffer.getvalue())
        container.commit(image, "1", changes=recognised_by)
    finally:
        container.remove()
    yield f"{image}:1", module
    containers.ok("delete")
    remove_image(containers.engine, f"{image}:1")


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.docker
def test_the_modules_of_an_image_are_loaded(containers: ContainerRig, bundle: tuple[str, str]) -> None:
    image, module = bundle
    asked = ("--nodes", 1, "--image", image)
    assert containers.json(*asked, "--dry-run", "--survey")["modules"] == [module]
    containers.ok(*asked)
    containers.ok("add-node", "--replica-of", 0)
    assert all_loaded(containers) == [{module: []}] * 2
