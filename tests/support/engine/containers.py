"""Containers for tests: an engine, an image of each server, and the command with a cluster name of its own."""

from __future__ import annotations

import gc
import itertools
import json
import os
import pty
import select
import signal
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import docker
import pytest
from docker.errors import DockerException, NotFound
from docker.models.containers import Container
from filelock import FileLock

from tests.support.commands.real import Command
from tests.support.commands.rigs import Rig
from tests.support.paths import PROJECT
from tests.support.prerequisites import (
    PROGRAMS,
    cli_path,
    find_server,
    is_unprivileged_root,
    require_binary,
    skip_or_fail,
)
from tests.support.raw_client import ask

CLUSTER = "valkey-bootstrap.cluster"
CLIENT = "valkey-bootstrap-test.client"
"""Label of the containers in which clients run. Its value is the cluster's name."""
HOSTS = Path("/etc/hosts")
STRATEGIES = ("fixed-address", "gateway", "host-name")
"""The announce strategies with which clients in other containers can connect, too."""
_numbers = itertools.count()


@cache
def image_of(version: str) -> str:
    """The name of the image with a server of that version. The first call makes the image."""
    ready_engine()
    image, cli = f"valkey-bootstrap-test:{version}", cli_path()
    command = [str(PROJECT / "scripts" / "engine"), "image", image, find_server(version), *([cli] if cli else [])]
    result = subprocess.run(command, capture_output=True, text=True, timeout=170, check=False)
    assert result.returncode == 0, result.stderr
    return image


@cache
def _connect() -> docker.DockerClient | None:
    with warnings.catch_warnings():
        # The SDK does not close a socket that failed to connect. Its warning would fail some later test.
        warnings.simplefilter("ignore", ResourceWarning)
        with suppress(DockerException):
            client = docker.from_env()
            client.ping()
            return client
        gc.collect()
    return None


def ready_engine() -> docker.DockerClient:
    """The machine's container engine."""
    client = _connect()
    if client is None:
        endpoint = os.environ.get("DOCKER_HOST", "/var/run/docker.sock").removeprefix("unix://")
        if os.access(endpoint, os.F_OK) and not os.access(endpoint, os.W_OK):
            skip_or_fail("docker", "no permission to use Docker: join the group `docker`")
        if is_unprivileged_root():
            skip_or_fail("docker", "Docker cannot run here: start this container with --privileged")
        skip_or_fail("docker", "Docker is not running: as root, scripts/engine installs and starts it")
    return client


@dataclass(frozen=True)
class ContainerRig(Rig):
    """A rig whose servers are containers."""

    engine: docker.DockerClient
    runtime = "docker"

    @cached_property
    def network_name(self) -> str:
        """The name of the cluster's network."""
        return f"{self.name}-net"

    def containers(self) -> list[Container]:
        """All containers of the cluster, by name."""
        containers = self.engine.containers.list(
            all=True, ignore_removed=True, filters={"label": f"{CLUSTER}={self.name}"}
        )  # fmt: skip
        return sorted(containers, key=lambda container: str(container.name))

    def container(self, index: int) -> Container:
        """The container of a node."""
        return self.engine.containers.get(f"{self.name}{index}")

    def running(self):
        """Node -> the process id of its server."""
        return {item.name: item.attrs["State"]["Pid"] for item in self.containers() if item.status == "running"}

    def kill(self, *nodes, signum=signal.SIGKILL):
        """Signal servers, and wait for them to exit. Without names, signal all of them."""
        targets = [self.engine.containers.get(node) for node in nodes or self.running()]
        for target in targets:
            target.kill(int(signum))
        for target in targets:
            target.wait(timeout=60)

    def wipe(self, node):
        """Remove a container and its volume."""
        self.engine.api.remove_container(node, force=True)
        self.engine.api.remove_volume(f"{node}-data")

    def log(self, node):
        return self.engine.api.logs(node).decode()

    def volumes(self):
        volumes = self.engine.api.volumes(filters={"label": f"{CLUSTER}={self.name}"})["Volumes"]
        return {volume["Name"] for volume in volumes or []}

    def records(self):
        """The volumes with a changed record. A cluster that was never changed has its record only in the network."""
        return sorted(name for name in self.volumes() if name.startswith(f"valkey-bootstrap.record.{self.name}."))

    def assert_only(self, nodes):
        """Check that exactly these nodes have a running container on the network, and a volume."""
        assert {item.name: item.status for item in self.containers()} == dict.fromkeys(nodes, "running")
        assert self.volumes() == {*(f"{node}-data" for node in nodes), *self.records()[:1]}
        assert self.locks() == []
        endpoints = self.engine.api.inspect_network(self.network_name)["Containers"].values()
        assert {endpoint["Name"] for endpoint in endpoints} == nodes

    def locks(self) -> list[dict[str, Any]]:
        """The volume that locks the cluster's name, if a command holds the lock."""
        volumes: list[dict[str, Any]] = self.engine.api.volumes(filters={"label": "valkey-bootstrap.claim"})["Volumes"]
        return [volume for volume in volumes or [] if volume["Name"] == f"valkey-bootstrap.claim.{self.name}"]

    def elsewhere(self) -> str:
        """The name of another network than the cluster's. The first call creates it.

        The engine's default network is not used. If the engine has not set the hardware address of docker0, it changes
        whenever a container is added or removed. The other containers then receive nothing for half a minute.
        """
        name = f"{self.name}-elsewhere"
        if not self.engine.api.networks(names=[name]):
            self.engine.api.create_network(name, driver="bridge", labels={CLIENT: self.name})
        return name

    def left(self) -> list[str]:
        """Return the names of the cluster's containers, networks and volumes, and any network called `network_name`."""
        api = self.engine.api
        filters = {"label": f"{CLUSTER}={self.name}"}
        networks = [*api.networks(filters=filters), *api.networks(names=[self.network_name])]
        names = {item["Name"] for item in (*networks, *self.locks())}
        return sorted({*names, *self.volumes(), *(str(item.name) for item in self.containers())})

    def assert_nothing_left(self) -> None:
        """Assert that no container, network or volume remains."""
        assert self.left() == []


def make_container_rig(
    engine: docker.DockerClient, root: Path, version: str = "valkey-9.1", **environment: str
) -> ContainerRig:
    """Return a rig with a unique cluster name."""
    worker = os.environ.get("PYTEST_XDIST_WORKER", "gw")
    # The name ends with a letter, so that a node's name is the cluster's name followed by the index.
    name = f"t{os.getpid()}-{worker}-{next(_numbers)}x"
    defaults = {
        "VALKEY_BOOTSTRAP_RUNTIME": "docker",
        "VALKEY_BOOTSTRAP_NAME": name,
        "VALKEY_BOOTSTRAP_IMAGE": image_of(version),
        "VALKEY_BOOTSTRAP_PULL": "never",
        "VALKEY_BOOTSTRAP_BASE_PORT": "auto",
    }
    return ContainerRig(Command(root, {**defaults, **environment}), name, engine)


def remove_container_rig(containers: ContainerRig) -> None:
    """Remove everything that a failed test left, through the engine's API."""
    api = containers.engine.api
    filters = {"label": f"{CLUSTER}={containers.name}"}
    clients = containers.engine.containers.list(
        all=True, ignore_removed=True, filters={"label": f"{CLIENT}={containers.name}"}
    )  # fmt: skip
    for container in (*clients, *containers.containers()):
        with suppress(NotFound):  # a client's container removes itself
            container.remove(force=True, v=True)
    for volume in [*(api.volumes(filters=filters)["Volumes"] or []), *containers.locks()]:
        api.remove_volume(volume["Name"], force=True)
    for network in (*api.networks(filters=filters), *api.networks(filters={"label": f"{CLIENT}={containers.name}"})):
        for endpoint in api.inspect_network(network["Id"])["Containers"] or ():
            with suppress(NotFound):
                api.remove_container(endpoint, force=True, v=True)
        api.remove_network(network["Id"])


# The images contain only a server, so client containers mount the host's binaries and libraries. `PROGRAMS` may be a
# symlink to a directory that several checkouts share.
_SYSTEM = ("/usr", "/lib", "/lib64", "/bin", "/etc/alternatives", sys.prefix, sys.base_prefix)
MOUNTS = [str(path) for path in (*_SYSTEM, PROJECT, PROGRAMS.resolve()) if Path(path).exists()]


def run_inside(
    containers: ContainerRig,
    argv: list[str],
    *,
    network: str | None = None,
    hosts: dict[str, str] | None = None,
    variables: Mapping[str, str] | None = None,
    mounts: Iterable[str] = (),
) -> str:
    """Run a host binary in a new container, and return its output. It must exit with 0.

    Args:
        containers: the rig whose image is used.
        argv: the path of the binary, and its arguments.
        network: the network, None for the engine's default one.
        hosts: host name -> address, for the container's /etc/hosts.
        variables: extra environment variables.
        mounts: extra host directories to mount.
    """
    binds = {path: {"bind": path, "mode": "ro"} for path in (*MOUNTS, *mounts)}
    output: bytes = containers.engine.containers.run(
        containers.command.environment["VALKEY_BOOTSTRAP_IMAGE"],
        entrypoint=argv[:1],
        command=argv[1:],
        network=network,
        extra_hosts=hosts or {},
        volumes=binds,
        environment={
            "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
            "PYTHONDONTWRITEBYTECODE": "1",
            **(variables or {}),
        },
        labels={CLIENT: containers.name},
        remove=True,
        stdout=True,
        stderr=True,
    )
    return output.decode()


def python_inside(containers: ContainerRig, source: str, **options: Any) -> Any:
    """Run a Python snippet with the host's redis-py in a new container, and return its JSON output."""
    return json.loads(run_inside(containers, [os.path.realpath(sys.executable), "-c", source], **options))


def docker_cli(*args: str, lines: str | None = None, timeout: float = 120) -> str:
    """Run the docker command, and return its output with stderr. It must exit with 0."""
    result = subprocess.run(
        [require_binary("docker", "docker"), *args], input=lines, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        text=True, timeout=timeout, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout
    return result.stdout


def cli_inside(
    containers: ContainerRig,
    *args: str,
    lines: str = "",
    network: str | None = None,
    hosts: Mapping[str, str] | None = None,
) -> str:
    """Run the command line client of the nodes' image in a new container, and return its output.

    Args:
        containers: the rig whose image is used.
        args: the client's arguments.
        lines: its input.
        network: the network, None for the engine's default one.
        hosts: host name -> address, for the container's /etc/hosts.
    """
    image = containers.command.environment["VALKEY_BOOTSTRAP_IMAGE"]
    flags = ["--network", network] if network else []
    flags += [f"--add-host={name}:{address}" for name, address in (hosts or {}).items()]
    label = f"--label={CLIENT}={containers.name}"
    return docker_cli("run", "--rm", "-i", label, *flags, image, cli_of(image), *args, lines=lines)


def cli_of(version: str) -> str:
    """The name of the command line client of a server, or of an image of it."""
    return "redis-cli" if version.rpartition(":")[2].startswith("redis") else "valkey-cli"


@dataclass(frozen=True, slots=True)
class AnnounceSetup:
    """An announce strategy: its flags, and the networks from which clients in containers can connect.

    Args:
        strategy: its name.
        name: the name that is announced, with host-name.
    """

    strategy: str | None
    name: str = ""

    @property
    def flags(self) -> tuple[str, ...]:
        """The flags of `create`. Local processes have no strategy."""
        if self.strategy is None:
            return ()
        return ("--announce-host", self.name) if self.strategy == "host-name" else ("--announce", self.strategy)

    def inside(self, containers: ContainerRig) -> dict[str, Any]:
        """Options for a client's container: on the cluster's network, or with gateway on another one."""
        if self.strategy == "gateway":
            return {"network": containers.elsewhere()}
        hosts = {self.name: "host-gateway"} if self.strategy == "host-name" else {}
        return {"network": containers.network_name, "hosts": hosts}


def announce_setup(strategy: str | None, request: pytest.FixtureRequest) -> AnnounceSetup:
    """Return the strategy. If it announces a host name, that name resolves to this machine."""
    return AnnounceSetup(strategy, request.getfixturevalue("host_name") if strategy == "host-name" else "")


def cluster_params(
    group, *, processes=("valkey-9.1",), containers=("valkey-9.1",), strategies=("fixed-address",), modes=()
):
    """Parameters (runtime, version, strategy) for a fixture whose cluster the tests of a module share.

    Their ids are like `process-redis-7.0` and `docker-gateway-valkey-9.1`. Tests with the same one run on one worker.
    With `modes`, each parameter and each id ends with a mode.
    """
    combinations = [("process", version, None) for version in processes]
    combinations += [("docker", version, strategy) for strategy in strategies for version in containers]
    if modes:
        combinations = [(*combination, mode) for combination in combinations for mode in modes]
    params = []
    for combination in combinations:
        runtime, version, strategy, *mode = combination
        name = "-".join(filter(None, (runtime, strategy, version, *mode)))
        marks = [pytest.mark.xdist_group(f"{group}-{name}")]
        marks += [pytest.mark.docker] * (runtime == "docker") + [pytest.mark.root] * (strategy == "host-name")
        params.append(pytest.param(combination, id=name, marks=marks))
    return params


@contextmanager
def mapped_name(name: str, address: str = "127.0.0.1") -> Iterator[str]:
    """Map a name to an address in /etc/hosts while the block runs."""
    line = f"{address} {name}\n"
    lock = FileLock(Path(tempfile.gettempdir()) / "valkey-bootstrap-tests-hosts.lock", timeout=60)
    with lock, HOSTS.open("a") as file:
        file.write(line)
    try:
        yield name
    finally:
        with lock:
            rest = HOSTS.read_text().replace(line, "")
            # The file may be a mount, so it is not replaced. Other processes read it, so it is never empty.
            with HOSTS.open("r+") as file:
                file.write(rest)
                file.truncate()


def slots_listed(port: int) -> dict[str, tuple[str, int]]:
    """Node id -> the address to which one server's CLUSTER SLOTS sends clients for this node."""
    entries = ask(port, "CLUSTER", "SLOTS")
    return {node[2]: (node[0], node[1]) for _, _, *nodes in entries for node in nodes}


def run_in_terminal(line: str, *conversation: tuple[str, str], env: Mapping[str, str], timeout: float = 120) -> str:
    """Run a shell command at a terminal, and return its output.

    Args:
        line: the command.
        conversation: pairs of the text to wait for, and the input to type then.
        env: its environment.
        timeout: how long each of these may take, in seconds.
    """
    ours, theirs = pty.openpty()
    output, offset = b"", 0
    try:
        with subprocess.Popen(
            line, shell=True, stdin=theirs, stdout=theirs, stderr=theirs, env=env, start_new_session=True, cwd=PROJECT
        ) as process:
            os.close(theirs)
            try:
                for expected, typed in conversation:
                    deadline = time.monotonic() + timeout
                    while (position := output.find(expected.encode(), offset)) < 0:
                        chunk = _read_terminal(ours, deadline)
                        assert chunk, f"{line}: no {expected!r} in {output[offset:]!r}"
                        output += chunk
                    offset = position + len(expected)
                    os.write(ours, typed.encode())
                deadline = time.monotonic() + timeout
                while chunk := _read_terminal(ours, deadline):
                    output += chunk
                code = process.wait(timeout)
            except BaseException:
                # Ctrl-C and Ctrl-D: killing only `docker` would leave the client running in the container.
                os.write(ours, b"\x03\x04")
                with suppress(subprocess.TimeoutExpired):
                    process.wait(5)
                raise
            finally:
                process.kill()
    finally:
        os.close(ours)
    assert code == 0, (line, output)
    return output.decode(errors="replace")


def _read_terminal(terminal: int, deadline: float) -> bytes:
    """Read the next output. Return b"" if all processes on the terminal have exited, or at the deadline."""
    ready, _, _ = select.select([terminal], [], [], max(0.0, deadline - time.monotonic()))
    if not ready:
        return b""
    try:
        chunk = os.read(terminal, 4096)
    except OSError:
        return b""
    # Applications detect the terminal width by querying the cursor position.
    os.write(terminal, b"\x1b[24;80R" * chunk.count(b"\x1b[6n"))
    return chunk
