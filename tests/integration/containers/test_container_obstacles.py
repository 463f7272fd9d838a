"""Failures with containers: one clear error with a hint, no leftovers, and no foreign resource touched."""

from __future__ import annotations

import os
import shlex
import socket
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import docker
import pytest
from docker.errors import APIError
from docker.models.containers import Container

from tests.support.commands.failures import LONG_TIMEOUT, assert_fails_cleanly, listening, run_with_trigger
from tests.support.commands.real import Command
from tests.support.engine.containers import ContainerRig, image_of, mapped_name
from tests.support.network.free_ports import free_block
from tests.support.prerequisites import find_server, require_root
from valkey_bootstrap import blocking
from valkey_bootstrap.runtimes.engine.connection import engine_endpoint

pytestmark = [pytest.mark.servers, pytest.mark.docker]

NOBODY = 65534
SOME = ("--nodes", 2, "--replicas", 0)


def with_engine(command: Command, host: str, **environment: str) -> Command:
    """The command with an engine at this address."""
    return replace(command, environment={**command.environment, "DOCKER_HOST": host, **environment})


# No engine.


@pytest.mark.parametrize("host", ["unix:///nonexistent", "tcp://127.0.0.1:1"])
def test_no_engine(command: Command, host: str) -> None:
    for args in (("create",), ("list",), ("status", "--name", "x"), ("delete", "--name", "x"), ("logs", "--name", "x")):
        stderr = assert_fails_cleanly(with_engine(command, host), 3, *args, "--runtime", "docker")
        assert f"error: cannot connect to the Docker Engine at {host} (no-engine)" in stderr
        hint = stderr.partition("hint: ")[2]
        assert "start Docker" in hint
        assert "DOCKER_HOST" in hint
        assert "--runtime process" in hint


@pytest.mark.parametrize(
    ("host", "words"),
    [
        ("ftp://somewhere", "invalid bind address protocol: ftp://somewhere"),
        ("tcp://", "invalid bind address format: tcp://"),
        ("tcp://no-such-machine.invalid:2375", ""),  # the message depends on the resolver
    ],
)
def test_invalid_engine_addresses(command: Command, host: str, words: str) -> None:
    for runtime in ("docker", "auto"):
        stderr = assert_fails_cleanly(with_engine(command, host), 3, "--runtime", runtime)
        assert f"the Docker Engine at {host} cannot be used: {words}" in stderr
        assert "DOCKER_HOST" in stderr.partition("hint: ")[2]


def test_auto_without_an_engine_takes_processes_and_says_so(command: Command) -> None:
    lonely = with_engine(command, "unix:///nonexistent", VALKEY_BOOTSTRAP_RUNTIME="auto")
    done = lonely(*SOME, "--base-port", "auto", "-v")
    assert done.returncode == 0, done.stderr
    assert "note: servers run as local processes: Docker is not running at DOCKER_HOST\n" in done.stderr
    assert len(command.processes()) == 2
    lonely.ok("delete")
    command.assert_nothing_left()


@pytest.mark.parametrize("asked", [("--image", "y"), ("--announce-host", "x.local"), ("--memory", "64m")], ids=str)
def test_auto_without_an_engine_does_not_drop_what_needs_one(command: Command, asked: tuple[str, ...]) -> None:
    stderr = assert_fails_cleanly(with_engine(command, "unix:///nonexistent"), 3, "--runtime", "auto", *asked)
    assert "(no-engine)" in stderr


# An engine that refuses this user.


@dataclass(frozen=True, slots=True)
class AsNobody(Command):
    """The command as the user nobody, who may read all files, since the repository may be in a private directory."""

    def argv(self, *args: str | float | Path) -> list[str]:
        """The whole command line."""
        user = [f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        reads = ["--inh-caps=-all,+dac_read_search", "--ambient-caps=+dac_read_search"]
        return ["setpriv", *user, *reads, *super(AsNobody, self).argv(*args)]


@pytest.fixture
def nobody(tmp_path: Path, engine: docker.DockerClient) -> Iterator[Command]:
    require_root()
    home = tmp_path / "home"
    home.mkdir()
    os.chown(home, NOBODY, NOBODY)
    # The search for a server ignores the capability to read all files, so the server needs a public directory.
    with tempfile.TemporaryDirectory(dir="/tmp") as public:
        server = Path(public, "valkey-server")
        server.write_text(f'#!/bin/sh\nexec {shlex.quote(find_server("valkey-9.1"))} "$@"\n')
        server.chmod(0o755)
        server.parent.chmod(0o755)
        path = f"{public}{os.pathsep}{os.environ['PATH']}"
        unprivileged = AsNobody(home / "state", {"HOME": str(home), "PATH": path, "VALKEY_BOOTSTRAP_RUNTIME": "auto"})
        yield unprivileged
        for process in unprivileged.processes():
            process.kill()


@pytest.mark.root
def test_the_quick_start_works_without_permission_for_the_default_engine(nobody: Command) -> None:
    nobody = with_engine(nobody, "")
    done = nobody(*SOME, "--base-port", "auto")
    assert done.returncode == 0, done.stderr
    assert "note: servers run as local processes: no permission to use Docker; " in done.stderr
    assert "`sudo usermod -aG docker $USER`" in done.stderr
    assert nobody.ok("cli", "SET", "greeting", "hello") == "OK\n"
    assert "note: no permission to use Docker: " in nobody("list").stderr
    assert "usermod" in nobody.fails(2, "status", "other")
    nobody.ok("delete")
    nobody.assert_nothing_left()


@pytest.mark.root
def test_an_engine_without_permission_is_an_error_if_it_is_chosen_or_needed(nobody: Command) -> None:
    for host, *args in ((engine_endpoint(), "create"), ("", "--runtime", "docker"), ("", "--announce-host", "x.local")):
        stderr = assert_fails_cleanly(with_engine(nobody, host), 3, *args)
        assert "(engine-permission)" in stderr
        assert "`sudo usermod -aG docker $USER`" in stderr.partition("hint: ")[2]


@pytest.mark.thorough
@pytest.mark.root
def test_without_permission_for_a_chosen_engine_processes_are_managed(nobody: Command) -> None:
    nobody = with_engine(nobody, engine_endpoint())
    nobody.ok("--runtime", "process", "--nodes", 2, "--replicas", 0, "--base-port", "auto")
    done = nobody("list")
    assert (done.returncode, "valkey " in done.stdout) == (0, True), done.stderr
    assert "warning: no permission to use the Docker Engine at " in done.stderr
    assert "some clusters are not listed" in done.stderr
    assert [entry["name"] for entry in nobody.json("list")["clusters"]] == ["valkey"]
    # A local cluster is found by its name. Any other name may belong to a cluster in the engine.
    nobody.ok("status", "--name", "valkey", "--exit-code")
    for args in (("status", "--name", "x"), ("wait", "--name", "x"), ("delete", "--name", "x"), ("delete", "--all")):
        assert "(engine-permission)" in nobody.fails(3, *args)
    assert len(nobody.processes()) == 2
    # The command that created it finds it, too.
    nobody.ok("--nodes", 2, "--replicas", 0, "--base-port", "auto")
    nobody.ok("delete", "--name", "valkey")
    nobody.assert_nothing_left()


@pytest.mark.thorough
def test_an_engine_that_never_responds_times_out(command: Command, tmp_path: Path) -> None:
    path = f"/tmp/vb-silent-{os.getpid()}-{os.environ.get('PYTEST_XDIST_WORKER', 'gw')}"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        # Connections stay in the backlog: they are neither accepted nor refused.
        listener.listen(16)
        try:
            unresponsive = with_engine(command, f"unix://{path}")
            with ExitStack() as stack:
                asked = [
                    stack.enter_context(
                        unresponsive.start(*args)
                    )
                    for args in (["--runtime", "docker"], ["--runtime", "auto"], ["list", "--runtime", "auto"])
                ]  # fmt: skip
                outputs = [process.communicate(timeout=60) for process in asked]
        finally:
            Path(path).unlink()
    words = f"the Docker Engine at unix://{path} did not respond within 30 s"
    for process, (stdout, stderr) in zip(asked[:2], outputs[:2], strict=True):
        assert (process.returncode, stdout) == (3, "")
        assert stderr.startswith(f"error: {words} (engine-silent)\n\nhint: ")
    assert asked[2].returncode == 0
    assert f"warning: {words}: some clusters are not listed" in outputs[2][1]
    command.assert_nothing_left()


@contextmanager
def canned_server(response: bytes) -> Iterator[str]:
    """Run a server that sends every client the same response."""

    def serve() -> None:
        with suppress(OSError):
            while True:
                connection, _ = server.accept()
                with connection:
                    connection.recv(4096)
                    connection.sendall(response)

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield f"tcp://127.0.0.1:{server.getsockname()[1]}"
        finally:
            server.shutdown(socket.SHUT_RDWR)
            thread.join()


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"-ERR unknown command\r\n",
        b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\nConnection: close\r\n\r\n<html>",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}",
        b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\nConnection: close\r\n\r\n{",
    ],
    ids=["nothing", "another protocol", "another web server", "a page", "no version", "half an answer"],
)
def test_something_else_in_the_place_of_an_engine(command: Command, answer: bytes) -> None:
    with canned_server(answer) as host:
        stderr = assert_fails_cleanly(with_engine(command, host), 3, "--runtime", "docker")
    assert f"error: the Docker Engine at {host} " in stderr
    assert "(engine-gone)" in stderr


# Objects with names or addresses of the cluster that do not belong to it.


def foreign_container(containers: ContainerRig, name: str, **options: Any) -> Container:
    """A container that does not belong to the cluster."""
    container: Container = containers.engine.containers.create(image_of("valkey-9.1"), name=name, **options)
    return container


def test_a_network_of_that_name_that_belongs_to_others(containers: ContainerRig) -> None:
    network = containers.engine.networks.create(containers.network_name, labels={"mine": "yes"})
    try:
        stderr = containers.fails(4, *SOME)
        assert f"error: the network {network.name} exists and does not belong to this cluster (network-taken)" in stderr
        hint = stderr.partition("hint: ")[2]
        assert "choose another --name" in hint
        assert f"`docker network rm {network.name}`" in hint
        assert containers.json("delete")["deleted"] == []
        network.reload()
        assert network.attrs["Labels"] == {"mine": "yes"}
        assert containers.left() == [network.name]
    finally:
        network.remove()


def test_a_container_of_that_name_that_belongs_to_others(containers: ContainerRig) -> None:
    other = foreign_container(containers, f"{containers.name}1")
    try:
        stderr = containers.fails(4, *SOME)
        assert (
            f"error: the container {other.name} exists and does not belong to this cluster (container-taken)" in stderr
        )
        assert f"`docker rm {other.name}`" in stderr.partition("hint: ")[2]
        assert containers.json("delete")["deleted"] == []
        other.reload()
        assert other.status == "created"
        containers.assert_nothing_left()
    finally:
        other.remove()


def test_volumes_of_that_name_that_belong_to_others(containers: ContainerRig) -> None:
    names = [f"{containers.name}{index}-data" for index in (0, 1)]
    volumes = [containers.engine.volumes.create(name) for name in names]
    try:
        stderr = containers.fails(4, *SOME)
        exist = f"the volumes {names[0]}, {names[1]} exist and do not belong to this cluster"
        assert f"error: {exist} (volume-taken)" in stderr
        assert f"`docker volume rm {names[0]} {names[1]}`" in stderr.partition("hint: ")[2]
        containers.assert_nothing_left()
        # A cluster without volumes does not need these names.
        containers.ok(*SOME, "--ephemeral")
        containers.ok("delete")
    finally:
        for volume in volumes:
            volume.remove()  # fails if a container uses it


@pytest.mark.slow
def test_a_guest_on_our_network_is_named_and_spared(containers):
    one, network = ("--nodes", 1, "--replicas", 0), containers.network_name
    containers.ok(*one)
    address = containers.container(0).attrs["NetworkSettings"]["Networks"][network]["IPAddress"]
    containers.container(0).remove(force=True)
    guest = foreign_container(containers, f"{containers.name}-guest")
    try:
        containers.engine.networks.get(network).connect(guest, ipv4_address=address)
        guest.start()
        stderr = containers.error(4, "address-taken", *one)
        assert f"another container is using {address}, the address of {containers.node(0)}" in stderr
        assert f"`docker network inspect {network}`" in stderr.partition("hint: ")[2]
        assert f"{containers.node(0)}-data" in containers.left(), "the failed command has not removed the cluster"
    finally:
        guest.remove(force=True)
    containers.ok(*one)
    containers.ok("delete")
    containers.assert_nothing_left()


# Ports of this machine.


def test_a_strict_port_that_a_container_holds(containers: ContainerRig) -> None:
    base = free_block(2)
    other = foreign_container(containers, f"{containers.name}-other", ports={"6379/tcp": ("127.0.0.1", base + 1)})
    try:
        other.start()
        stderr = assert_fails_cleanly(containers, 4, *SOME, "--base-port", base)
        assert f"port {base + 1} is held by the container {other.name}" in stderr
        other.reload()
        assert other.status == "running"
    finally:
        other.remove(force=True)


@pytest.mark.thorough
def test_a_strict_port_that_another_cluster_holds(containers: ContainerRig) -> None:
    base = free_block(3) + 1
    containers.ok(*SOME, "--base-port", base)
    try:
        second = replace(containers, name=f"{containers.name}y")
        for port in (base - 1, base + 1):
            stderr = assert_fails_cleanly(second, 4, "--name", second.name, *SOME, "--base-port", port)
            assert f'held by the cluster "{containers.name}" (port-taken)' in stderr
    finally:
        containers.ok("delete")


@pytest.mark.thorough
def test_a_port_taken_after_the_survey_selects_another_block(containers, default_ports):
    by_default = containers.without("BASE_PORT")
    planned = by_default.json(*SOME, "--dry-run", "--survey")["nodes"]
    taken = int(planned[1]["addresses"]["host"].rpartition(":")[2])
    with ExitStack() as stack:
        take = partial(stack.enter_context, listening(taken))
        outcome = run_with_trigger(by_default, {"event": "phase.started", "phase": "network"}, take, *SOME)
    assert outcome.code == 0, outcome.events
    assert f"port {taken} of {by_default.name}1 was taken by" in outcome.messages
    assert f"(pid {os.getpid()}): trying another port" in outcome.messages
    # The resources of the first attempt are gone.
    assert [event["left"] for event in outcome.of("rollback.finished")] == [[]]
    assert taken not in by_default.ports()
    assert len(by_default.containers()) == 2
    by_default.ok("delete")
    by_default.assert_nothing_left()


@pytest.mark.thorough
def test_a_strict_port_taken_after_the_survey_is_an_error(containers: ContainerRig) -> None:
    base = free_block(2)
    with ExitStack() as stack:
        take = partial(stack.enter_context, listening(base + 1))
        moment = {"event": "phase.started", "phase": "network"}
        outcome = run_with_trigger(containers, moment, take, *SOME, "--base-port", base)
    assert outcome.code == 4
    assert outcome.error["code"] == "port-taken"
    for fact in (f"port {base + 1} ", containers.node(1), f"(pid {os.getpid()})"):
        assert fact in outcome.error["message"]
    containers.assert_nothing_left()


@pytest.mark.thorough
@pytest.mark.slow
def test_a_port_of_a_stopped_cluster_taken_meanwhile(containers: ContainerRig) -> None:
    containers.ok(*SOME)
    for container in containers.containers():
        container.kill()
    port = containers.ports()[1]
    before = {container.id for container in containers.containers()}
    with listening(port):
        stderr = containers.error(4, "port-taken", *SOME)
    for fact in (f"port {port} ", containers.node(1), f"(pid {os.getpid()})"):
        assert fact in stderr
    # The cluster keeps its containers.
    assert {container.id for container in containers.containers()} == before
    containers.ok(*SOME)
    assert containers.ports()[1] == port
    containers.ok("delete")
    containers.assert_nothing_left()


# Names to announce.


def test_a_name_that_does_not_resolve(containers: ContainerRig) -> None:
    stderr = assert_fails_cleanly(containers, 2, *SOME, "--announce-host", "no-such-name.invalid")
    assert "(announce-host-unknown)" in stderr
    assert "`127.0.0.1 no-such-name.invalid`" in stderr.partition("hint: ")[2]
    assert "/etc/hosts" in stderr.partition("hint: ")[2]


@pytest.mark.root
def test_a_name_that_resolves_elsewhere(containers: ContainerRig) -> None:
    require_root()
    with mapped_name(f"{containers.name}.local", "203.0.113.7") as name:
        stderr = assert_fails_cleanly(containers, 2, *SOME, "--announce-host", name)
    assert (
        f"{name} resolves to 203.0.113.7, which is not an address of this machine (announce-host-elsewhere)" in stderr
    )
    assert "/etc/hosts" in stderr.partition("hint: ")[2]


@pytest.mark.parametrize(
    ("args", "words"),
    [
        (("--announce", "nonsense"), "'nonsense' is not one of auto, fixed-address"),
        (("--announce", "host-name"), "host-name needs the name to announce"),
        (("--announce", "gateway", "--announce-host", "x.local"), "cannot be combined with the gateway strategy"),
        (("--announce-host", "localhost"), "containers cannot reach this machine as localhost"),
        (("--announce-host", "192.0.2.1"), "192.0.2.1 is not an address of this machine"),
        (("--announce-host", "x y"), "'x y' is not a valid hostname"),
        (("--announce-host", "x.local", "--no-publish"), "hostname needs published ports (invalid-spec)"),
        (("--announce", "client-address", "--no-publish"), "which are disabled (announce-impossible)"),
        (("--announce", "gateway", "--runtime", "process"), "do not support the `image` option"),
    ],
    ids=str,
)
def test_impossible_announcements(containers: ContainerRig, args: tuple[str, ...], words: str) -> None:
    assert words in assert_fails_cleanly(containers, 2, *SOME, *args)


# Limits.


@pytest.mark.parametrize("limit", ["1k", "15m", "0", "-64m", "much"])
def test_an_impossible_memory_limit(containers: ContainerRig, limit: str) -> None:
    stderr = assert_fails_cleanly(containers, 2, *SOME, "--memory", limit)
    assert f"--memory: '{limit}' is not a valid memory limit" in stderr
    assert "16m or more" in stderr.partition("hint: ")[2]


@pytest.mark.thorough
def test_the_smallest_memory_limit(containers: ContainerRig) -> None:
    containers.ok("--nodes", 2, "--replicas", 1, "--memory", "16m")
    assert {container.attrs["HostConfig"]["Memory"] for container in containers.containers()} == {16 * 1024**2}
    containers.ok("status", "--exit-code")
    containers.ok("delete")
    containers.assert_nothing_left()


# Containers lost midway.


@pytest.mark.sampled("kill at start")
@pytest.mark.parametrize(
    ("moment", "lose"),
    [
        ({"event": "node.answered"}, "kill"),
        ({"event": "phase.started", "phase": "meet"}, "remove"),
    ],
    ids=["kill at start", "remove before meeting"],
)
def test_a_container_lost_midway(containers: ContainerRig, moment: dict[str, str], lose: str) -> None:
    def act() -> None:
        victim = containers.container(1)
        victim.kill() if lose == "kill" else victim.remove(force=True)

    if moment["event"] == "node.answered":
        moment = {**moment, "node": f"{containers.name}1"}
    outcome = run_with_trigger(containers, moment, act, *SOME, *LONG_TIMEOUT)
    assert outcome.code == 5
    error = outcome.error
    assert f"{containers.name}1" in error["message"]
    assert list(error["nodes"]) == [f"{containers.name}1"]
    if lose == "kill":
        (finished,) = outcome.of("rollback.finished")
        log = (Path(finished["logs"]) / f"{containers.name}1.log").read_text()
        assert "Ready to accept connections" in log
        # A connection that breaks may be noticed first. Then the error does not show the log.
        shown = error["nodes"][f"{containers.name}1"]
        assert "127.0.0.1:1\n" not in f"{shown}\n", "the placeholder's replication is left out"
        is_excerpt = all(line in log for line in shown.splitlines())
        assert is_excerpt or (moment["event"] == "node.answered" and shown.startswith("cannot be reached"))
    assert [event["left"] for event in outcome.of("rollback.finished")] == [[]]
    containers.assert_nothing_left()


@pytest.mark.thorough
def test_deleting_while_another_client_removes_the_containers(containers: ContainerRig) -> None:
    containers.ok(*SOME)
    there = containers.containers()
    together = threading.Barrier(len(there) + 1)

    def remove(container: Container) -> None:
        together.wait(60)
        # Only one of the two removes a container. The other one gets an error from the engine.
        with suppress(APIError):
            container.remove(force=True)

    with ThreadPoolExecutor(len(there)) as others:
        for container in there:
            others.submit(remove, container)
        together.wait(60)
        assert blocking.delete(containers.name, runtime="docker", state_root=str(containers.command.root))
    containers.assert_nothing_left()


def test_delete_detaches_other_containers(containers: ContainerRig) -> None:
    containers.ok("--nodes", 1)
    network = containers.network_name
    with ExitStack() as stack:
        guests = []
        for name in ("running", "stopped"):
            guest = foreign_container(containers, f"app-{name}-{containers.name}", network=network)
            stack.callback(guest.remove, force=True, v=True)
            guest.start()
            guests.append(guest)
        running, stopped = guests
        stopped.stop()
        assert containers.stderr("delete").splitlines() == [
            f"warning: detached the container {running.name} from {network}",
            f"warning: detached the container {stopped.name} from {network}",
            f'Deleted cluster "{containers.name}"',
        ]
        containers.assert_nothing_left()
        running.reload()
        stopped.reload()
        assert (running.status, stopped.status) == ("running", "exited")
        assert not stopped.attrs["NetworkSettings"]["Networks"]


def test_a_local_engine_needs_no_lookup_of_this_machine(containers: ContainerRig, monkeypatch) -> None:
    lookup = Mock(wraps=socket.getaddrinfo)
    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    monkeypatch.setattr(socket, "gethostname", lambda: "laptop.invalid")
    blocking.create(**containers.spec(nodes=1)).delete()
    assert "laptop.invalid" not in [call.args[0] for call in lookup.call_args_list]


def test_a_volume_that_another_container_uses_is_left_behind(containers: ContainerRig) -> None:
    containers.ok("--nodes", 1)
    volume = f"{containers.node(0)}-data"
    guest = foreign_container(containers, f"app-{containers.name}", volumes=[f"{volume}:/mnt"])
    try:
        stderr = containers.error(5, "left-behind", "delete")
        assert f"volume {volume} (" in stderr
        assert "try again: " in stderr.partition("hint: ")[2]
        assert containers.left() == [volume]
    finally:
        guest.remove(force=True, v=True)
    containers.ok("delete")
    containers.assert_nothing_left()
