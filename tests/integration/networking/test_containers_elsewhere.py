"""The command in a container, with the engine outside or in another container, and an engine on another machine."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import docker
import pytest
from docker.models.networks import Network

from tests.support.clients.libraries import round_trip_command, run_client
from tests.support.commands.real import Command
from tests.support.engine.containers import (
    CLIENT,
    MOUNTS,
    ContainerRig,
    image_of,
    make_container_rig,
    mapped_name,
    remove_container_rig,
    run_inside,
)
from tests.support.engine.isolated_engine import PORT, IsolatedEngine, attach_to_network, isolated_engine
from tests.support.prerequisites import require_root

pytestmark = [
    pytest.mark.servers, pytest.mark.docker, pytest.mark.root, pytest.mark.xdist_group("engines-elsewhere"),
]  # fmt: skip

KEYS = 300
TWO = ("--nodes", 2, "--replicas", 0)
NAME = "docker"
"""What CI systems call the container of an engine."""


@dataclass(frozen=True, slots=True)
class Job(Command):
    """The command in a container, as a CI job runs it.

    Args:
        options: for `docker run`: the container's network, and its access to the engine.
    """

    options: tuple[str, ...] = ()

    def env(self) -> dict[str, str]:
        """The environment of `docker run`."""
        return dict(os.environ)

    def argv(self, *args: str | float | Path) -> list[str]:
        """The whole command line."""
        environment = {**self.environment, "NO_COLOR": "1", "VALKEY_BOOTSTRAP_STATE_ROOT": "/tmp/state"}
        given = [f"--env={name}={value}" for name, value in environment.items()]
        return [*job(*self.options, *given), os.path.realpath(sys.executable), "-m", "bootstrap", *map(str, args)]


def job(*options: str) -> list[str]:
    """Return the start of a command line for a container that has this machine's binaries."""
    paths = os.pathsep.join(each for each in sys.path if each)
    return [
        "docker", "run", "--rm", f"--env=PYTHONPATH={paths}", "--env=PYTHONDONTWRITEBYTECODE=1",
        *(f"--volume={path}:{path}:ro" for path in MOUNTS), *options, "--entrypoint=", image_of("valkey-9.1"),
    ]  # fmt: skip


def assert_healthy(command: Command) -> None:
    """Check that `status` and the doctor find nothing wrong from where the command runs, except too few primaries."""
    command.ok("status", "--exit-code")
    report = json.loads(command.ok("doctor", "-o", "json"))
    assert [finding["cause"] for finding in report["findings"]] == ["few-primaries"]


# The engine runs outside the command's container, which has its socket.


@pytest.fixture(scope="module")
def around(engine: docker.DockerClient, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ContainerRig]:
    rig = make_container_rig(engine, tmp_path_factory.mktemp("around") / "state")
    network = engine.networks.create(f"{rig.name}-job", labels={CLIENT: rig.name})
    where = ("--volume=/var/run/docker.sock:/var/run/docker.sock", f"--network={network.name}")
    inside = ContainerRig(Job(rig.command.root, rig.command.environment, where), rig.name, engine)
    try:
        yield inside
    finally:
        remove_container_rig(rig)


def test_an_engine_outside_the_container_of_the_command(around: ContainerRig) -> None:
    creation = around(*TWO, "--progress", "plain", "-v")
    assert creation.returncode == 0, creation.stderr
    assert "(gateway: this command runs in a container)" in creation.stderr
    assert_healthy(around.command)
    host, port = around.nodes()[0]["addresses"]["host"].split(":")
    assert run_client(round_trip_command("redis-py", (host, int(port)), "here", KEYS)) == f"{KEYS}\n"
    argv = round_trip_command("ioredis", (host, int(port)), "inside", KEYS)
    assert run_inside(around, argv, network=f"{around.name}-job") == f"{KEYS}\n"
    around.ok("delete")
    around.assert_nothing_left()


# Docker in Docker: the engine runs in a sibling of the command's container. It also stands in for a remote engine.


@dataclass(frozen=True, slots=True)
class SiblingEngine:
    """An engine on a network.

    Args:
        own: the engine.
        network: the network, which belongs to the machine's engine.
        address: the engine's address on this network.
        outer: names the objects at the machine's engine.
    """

    own: IsolatedEngine
    network: Network
    address: str
    outer: ContainerRig

    def environment(self, host: str) -> Mapping[str, str]:
        return {**self.outer.command.environment, "DOCKER_HOST": f"tcp://{host}:{PORT}"}

    def of(self, command: Command) -> ContainerRig:
        return ContainerRig(command, self.outer.name, self.own.client)

    def keys(self, library: str, address: tuple[str, int], hosts: dict[str, str]) -> str:
        """What a job with a client prints."""
        argv = round_trip_command(library, address, f"inside-{library}", KEYS)
        return run_inside(self.outer, argv, network=self.network.name, hosts=hosts)


@pytest.fixture(scope="module")
def beside(engine: docker.DockerClient, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SiblingEngine]:
    require_root()
    outer = make_container_rig(engine, tmp_path_factory.mktemp("beside") / "state")
    network = engine.networks.create(f"{outer.name}-job", labels={CLIENT: outer.name})
    try:
        with isolated_engine(engine) as own, attach_to_network(own, network) as address:
            yield SiblingEngine(own, network, address, outer)
    finally:
        remove_container_rig(outer)


def first_address(containers: ContainerRig) -> tuple[str, int]:
    host, port = containers.nodes()[0]["addresses"]["host"].rsplit(":", 1)
    return host, int(port)


@pytest.mark.sampled("True")
@pytest.mark.parametrize("by_name", [True, False])
def test_an_engine_in_another_container(beside: SiblingEngine, by_name: bool) -> None:
    host = NAME if by_name else beside.address
    where = (f"--network={beside.network.name}", *([f"--add-host={NAME}:{beside.address}"] if by_name else []))
    inside = beside.of(Job(beside.outer.command.root, beside.environment(host), where))
    creation = inside(*TWO, "--progress", "plain", "-v")
    assert creation.returncode == 0, creation.stderr
    assert "(host-name: Docker runs in a container of its own)" in creation.stderr
    assert f"reachable by all clients that can connect to {beside.address}" in creation.stderr
    assert_healthy(inside.command)
    address = first_address(inside)
    assert address[0] == host
    hosts = {NAME: beside.address} if by_name else {}
    try:
        assert beside.keys("redis-py", address, hosts) == f"{KEYS}\n"
    finally:
        inside.ok("delete")
    inside.assert_nothing_left()


@pytest.mark.sampled("False")
@pytest.mark.parametrize("by_name", [True, False])
def test_an_engine_on_another_machine(beside: SiblingEngine, tmp_path: Path, by_name: bool) -> None:
    beside.own.set_hostname("builder")
    away = beside.of(Command(tmp_path / "state", beside.environment(beside.address)))
    refused = away.fails(2, *TWO)
    assert "(remote-engine)" in refused
    assert f"--announce-host {beside.address}" in refused
    with mapped_name(f"{beside.outer.name}.lan", beside.address) as name:
        host = name if by_name else beside.address
        creation = away(*TWO, "--announce-host", host, "--insecure", "--progress", "plain")
        assert creation.returncode == 0, creation.stderr
        assert f"the ports are open to the network of {beside.address} without a password" in creation.stderr
        assert_healthy(away.command)
        assert run_client(round_trip_command("redis-py", first_address(away), "here", KEYS)) == f"{KEYS}\n"
        away.ok("delete")
        away.assert_nothing_left()
