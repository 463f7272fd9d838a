"""The doctor on containers: published ports, announced addresses, and probes from inside the network."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import docker
import pytest
import redis
from docker.models.containers import Container

import valkey_bootstrap
from tests.support.clients.libraries import CLIENTS, SNIPPETS, snippet_command
from tests.support.commands.failures import run_with_trigger
from tests.support.doctor_case import DoctorCase
from tests.support.engine.containers import CLIENT, ContainerRig, make_container_rig, remove_container_rig
from tests.support.engine.isolated_engine import NetnsCommand, netns_prefix
from tests.support.golden_findings import check_golden_finding, extract_finding, normalize_output, run_repair
from tests.support.network.free_ports import free_block
from tests.support.network.namespaces import isolated_network, run_in_netns
from tests.support.prerequisites import THOROUGH, require_root
from tests.support.raw_client import ask
from tests.support.waiting import until
from valkey_bootstrap.runtimes.engine.sidecar import PROBE_LABEL

# Probing from inside needs root, as does blocking a port there.
pytestmark = [pytest.mark.servers, pytest.mark.docker, pytest.mark.root]

FOUR = ("--nodes", 4, "--replicas", 1)
SIX = ("--nodes", 6, "--replicas", 1)


class ManagedCase(DoctorCase):
    """A cluster in containers that this tool created."""

    def __init__(self, containers: ContainerRig) -> None:
        super().__init__(containers.command, containers.name, ports=containers.ports())
        self.containers = containers
        self._before: list[tuple[int, str, str]] = []

    def set(self, index: int, name: str, value: str) -> None:
        """CONFIG SET on a node, until `repair`."""
        before = self._query(index, "CONFIG", "GET", name).splitlines()
        self._before.append((index, name, before[1] if len(before) > 1 else ""))
        assert self._query(index, "CONFIG", "SET", name, value) == "OK"

    def repair(self) -> None:
        """Revert the changed settings, and wait until the cluster is healthy again."""
        while self._before:
            index, name, value = self._before.pop()
            assert self._query(index, "CONFIG", "SET", name, value) == "OK"
        until(lambda: self.found() == {})

    def _query(self, index: int, *args: str) -> str:
        """Send a command from inside the container, where protected mode allows it."""
        argv = ["valkey-cli", "-p", str(self.ports[index]), *args]
        code, output = self.containers.container(index).exec_run(argv)
        assert code == 0, output
        assert isinstance(output, bytes)
        return output.decode().strip()

    @property
    def addresses(self) -> list[str]:
        return [node["addresses"]["host"] for node in self.containers.nodes()]

    def known_as(self, index: int, by: int) -> str:
        """The address by which another node knows a node."""
        ids = self.containers.ids()
        name = list(ids)[index]
        host, _, port = self.addresses[by].rpartition(":")
        with redis.Redis(host=host, port=int(port), socket_timeout=5, decode_responses=True) as client:
            client.set_response_callback("CLUSTER NODES", str)
            lines = [line.split() for line in client.execute_command("CLUSTER NODES").splitlines()]
        return str(next(words[1] for words in lines if words[0] == ids[name]))

    def placeholders(self) -> dict[str, str]:
        network = self.containers.engine.api.inspect_network(self.containers.network_name)["IPAM"]["Config"][0]
        prefix = network["Subnet"].rpartition(".")[0]
        return {self.containers.name: "valkey", f"{prefix}.": "172.28.0."}

    def assert_repair_works(self, cause: str, printed: str = "") -> None:
        """Run the commands that the finding advises, and wait until it is gone."""
        run_repair(printed or extract_finding(self.printed(), cause), cause, self.command.env())
        until(lambda: cause not in {reported for _, reported in self.found()})


@pytest.fixture(scope="module", params=[pytest.param("shared", marks=pytest.mark.xdist_group("doctor-containers"))])
def shared(engine: docker.DockerClient, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ManagedCase]:
    require_root()
    containers = make_container_rig(engine, tmp_path_factory.mktemp("doctor") / "state")
    try:
        containers.ok(*SIX)
        yield ManagedCase(containers)
    finally:
        remove_container_rig(containers)


@pytest.fixture
def ours(shared: ManagedCase) -> Iterator[ManagedCase]:
    """A healthy cluster. Settings that a test has changed are restored afterwards."""
    yield shared
    shared.repair()


@pytest.fixture
def gateway(containers: ContainerRig) -> ManagedCase:
    """The same, published on the gateway."""
    require_root()
    containers.ok(*FOUR, "--announce", "gateway")
    return ManagedCase(containers)


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["fixed-address", "gateway", "client-address"])
def test_a_healthy_cluster_has_no_findings(containers: ContainerRig, strategy: str) -> None:
    require_root()
    containers.ok(*SIX, "--announce", strategy)
    case = ManagedCase(containers)
    assert case.found() == {}
    assert "tested from" not in case.printed()


@pytest.mark.thorough
@pytest.mark.parametrize("version", ["valkey-8.1", "redis-7.0"])
def test_nothing_is_found_on_older_servers(engine: docker.DockerClient, tmp_path: Path, version: str) -> None:
    require_root()
    containers = make_container_rig(engine, tmp_path / "state", version)
    try:
        containers.ok(*SIX)
        assert ManagedCase(containers).found() == {}
    finally:
        remove_container_rig(containers)


@contextlib.contextmanager
def blocked(container: Container, port: int, target: str = "DROP") -> Iterator[None]:
    """Block a port by a firewall rule in the container's own network."""
    container.reload()
    pid = container.attrs["State"]["Pid"]
    rule = ["INPUT", "-p", "tcp", "--dport", str(port), "-j", target]
    subprocess.run([*netns_prefix(pid), "iptables", "-w", "10", "-I", *rule], check=True, timeout=60)
    try:
        yield
    finally:
        subprocess.run([*netns_prefix(pid), "iptables", "-w", "10", "-D", *rule], check=True, timeout=60)


def test_a_node_that_only_this_machine_reaches_is_not_ready(containers: ContainerRig) -> None:
    """The announced address works on this machine, but not in containers. The readiness check detects this."""
    require_root()
    base = free_block(3)

    def shut() -> None:
        pid = containers.container(1).attrs["State"]["Pid"]
        gateway = containers.engine.api.inspect_network(containers.network_name)["IPAM"]["Config"][0]["Gateway"]
        rule = ["INPUT", "-p", "tcp", "--dport", str(base + 1), "!", "-s", gateway, "-j", "REJECT"]
        subprocess.run([*netns_prefix(pid), "iptables", "-w", "10", "-I", *rule], check=True, timeout=60)

    moment = {"event": "phase.started", "phase": "meet"}
    outcome = run_with_trigger(containers, moment, shut, "--nodes", 3, "--replicas", 0, "--base-port", base)
    assert (outcome.code, outcome.error["code"]) == (5, "proof-failed")
    assert list(outcome.error["nodes"]) == [f"{containers.name}1"]
    containers.assert_nothing_left()


def test_a_bus_port_behind_a_firewall(ours: ManagedCase) -> None:
    with blocked(ours.containers.container(4), ours.ports[4] + 10000):
        ours.assert_finding("bus-port-blocked", "the bus port is blocked by a firewall", alone=True, wait=True)


def test_a_data_port_behind_a_firewall(ours: ManagedCase) -> None:
    with blocked(ours.containers.container(1), ours.ports[1], "REJECT"):
        ours.assert_finding("data-port-blocked", "the data port is blocked by a firewall")


@pytest.fixture
def without_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("valkey_bootstrap.runtimes.engine.runtime.can_enter_netns", lambda _pids: False)


@pytest.mark.usefixtures("without_root")
async def test_without_root_healthy_links_are_not_probed(ours: ManagedCase) -> None:
    cluster = await valkey_bootstrap.attach(ours.containers.name, runtime="docker")
    healthy = await cluster.doctor()
    assert healthy.findings == ()
    assert "as root" in healthy.evidence.skipped_checks[0]


@pytest.mark.usefixtures("without_root")
async def test_without_root_sidecars_run_the_probes(containers: ContainerRig) -> None:
    require_root()
    containers.ok("--nodes", 3, "--replicas", 2, "--set", "cluster-blacklist-ttl=600")
    ports = containers.ports()
    cluster = await valkey_bootstrap.attach(containers.name, runtime="docker")
    last = containers.node(2)
    with blocked(containers.container(2), ports[2] + 10000):
        # Each probe needs a new container, so only nodes without a link are probed. A link to a blocked port flaps, but
        # a forgotten node has none until its ban ends. That must outlast the doctor, so this cluster is not shared.
        ask(ports[0], "CLUSTER", "FORGET", ask(ports[2], "CLUSTER", "MYID"))
        diagnosis = await cluster.doctor()
    assert [(finding.node, finding.cause) for finding in diagnosis.errors] == [(last, "bus-port-blocked")]
    beside = [probe for probe in diagnosis.evidence.probes if probe.origin.startswith("the network of")]
    assert {probe.outcome for probe in beside if (probe.node, probe.port) == (last, "bus")} == {"silent"}
    assert {probe.outcome for probe in beside if (probe.node, probe.port) == (last, "data")} == {"open"}
    assert containers.engine.containers.list(all=True, filters={"label": PROBE_LABEL}) == []


@pytest.mark.thorough
def test_two_simultaneous_causes(ours: ManagedCase) -> None:
    names = [node["name"] for node in ours.containers.nodes()]
    with blocked(ours.containers.container(4), ours.ports[4] + 10000):
        ours.set(0, "protected-mode", "yes")
        errors = ours.errors()
        assert {(names[4], "bus-port-blocked"), (names[0], "protected-mode")} <= errors


def test_protected_mode(ours: ManagedCase) -> None:
    ours.set(2, "protected-mode", "yes")
    ours.assert_finding_and_repair("protected-mode", "protected mode is on", alone=True)


def test_a_frozen_container(ours: ManagedCase) -> None:
    frozen = ours.containers.container(5)
    frozen.pause()
    try:
        assert (frozen.name, "server-paused") in ours.errors()
    finally:
        frozen.unpause()


def test_an_announced_loopback_address(ours: ManagedCase) -> None:
    ours.set(3, "cluster-announce-ip", "127.0.0.1")
    until(lambda: ours.known_as(3, by=0).startswith("127.0.0.1:"))
    ours.assert_finding_and_repair("announced-loopback", "127.0.0.1 is announced")


def test_an_announced_name_that_containers_do_not_know(ours: ManagedCase) -> None:
    ours.set(3, "cluster-announce-ip", "valkey.invalid")
    until(lambda: ours.known_as(3, by=0).startswith("valkey.invalid:"))
    ours.assert_finding("announce-host-unresolvable", "the announced name cannot be resolved in containers")


def test_an_announced_name_that_resolves_elsewhere(ours: ManagedCase) -> None:
    """The name of another node, which all containers resolve; its port is another one, too."""
    names = [node["name"] for node in ours.containers.nodes()]
    ours.set(3, "cluster-announce-ip", names[0])
    ours.set(3, "cluster-announce-port", str(ours.ports[0]))
    until(lambda: ours.known_as(3, by=1).startswith(f"{names[0]}:{ours.ports[0]}"))
    ours.assert_finding("announce-host-elsewhere", "the announced name leads to another server")


def test_an_announced_address_that_points_elsewhere(ours: ManagedCase) -> None:
    other = ours.known_as(0, by=1).partition(":")[0]
    ours.set(3, "cluster-announce-ip", other)
    ours.set(3, "cluster-announce-port", str(ours.ports[0]))
    until(lambda: ours.known_as(3, by=1).startswith(f"{other}:{ours.ports[0]}"))
    ours.assert_finding("leads-elsewhere", "two nodes announce one address")


@pytest.mark.thorough
def test_an_announced_port_that_is_not_the_published_one(gateway: ManagedCase) -> None:
    gateway.set(3, "cluster-announce-port", "7777")
    until(lambda: ":7777" in gateway.known_as(3, by=0))
    gateway.assert_finding("announced-port-differs", "the announced port differs from the published one")
    gateway.set(2, "cluster-announce-bus-port", "17777")
    until(lambda: "@17777" in gateway.known_as(2, by=0))
    node = gateway.containers.nodes()[2]["name"]
    assert gateway.found()[node, "announced-port-differs"]["setting"] == "cluster-announce-bus-port"


class ExternalContainers:
    """Manually started containers, on a network without fixed addresses."""

    def __init__(self, containers: ContainerRig) -> None:
        self.containers = containers
        self.engine = containers.engine
        self.network = self.engine.networks.create(f"{containers.name}-theirs", labels={CLIENT: containers.name})
        self.created: list[Container] = []

    def run(self, *settings: str, ports: Mapping[str, int | tuple[str, int]] | None = None) -> Container:
        name = f"{self.containers.name}-t{len(self.created)}"
        container = self.engine.containers.run(
            self.containers.command.environment["VALKEY_BOOTSTRAP_IMAGE"],
            ["valkey-server", "--cluster-enabled", "yes", "--protected-mode", "no", "--save", "", *settings],
            name=name,
            detach=True,
            network=self.network.name,
            ports=dict(ports or {}),
            labels={CLIENT: self.containers.name},
        )
        self.created.append(container)
        return container

    def address(self, container: Container) -> str:
        container.reload()
        ip: str = container.attrs["NetworkSettings"]["Networks"][self.network.name]["IPAddress"]
        return ip

    def close(self) -> None:
        for container in self.created:
            with contextlib.suppress(docker.errors.NotFound):
                container.remove(force=True, v=True)
        self.network.remove()


@pytest.fixture
def theirs(containers: ContainerRig) -> Iterator[ExternalContainers]:
    require_root()
    external = ExternalContainers(containers)
    yield external
    external.close()


def query(host: str, *command: str, port: int = 6379) -> Any:
    with redis.Redis(host=host, port=port, socket_timeout=5) as client:
        return client.execute_command(*command)


def responds(host: str, port: int = 6379) -> bool:
    try:
        return bool(query(host, "PING", port=port))
    except redis.ConnectionError:
        return False


@pytest.mark.sampled("False")
@pytest.mark.parametrize("same_port", [False, True])
def test_external_containers_are_formed_at_their_own_addresses_and_entered(
    theirs: ExternalContainers, same_port: bool
) -> None:
    ports = [free_block(1) for _ in range(3)]
    for port in ports:
        inside = port if same_port else 6379
        theirs.run("--port", str(inside), ports={f"{inside}/tcp": ("127.0.0.1", port)})
        until(partial(responds, "127.0.0.1", port))
    command = theirs.containers.command
    stderr = command.fails(6 if same_port else 4, "form", *(f"127.0.0.1:{port}" for port in ports))
    right = [
        f"{theirs.address(each)}:{port if same_port else 6379}"
        for each, port in zip(theirs.created, ports, strict=True)
    ]
    assert f"form {' '.join(right)} --replicas 0`" in stderr
    command.ok("form", *right, "--replicas", 0)
    document = command.json("doctor", right[0])
    assert [finding["cause"] for finding in document["findings"]] == ["single-point-of-failure"], "no replicas"
    origins = {probe["from"] for probe in document["dials"]}
    assert origins == {"this machine", *(f"inside {each.name}" for each in theirs.created)}


def advised_command(stderr):
    """Return the arguments of the first command in the hint."""
    return re.search(r"`[^`]*? ((?:call|form) [^`]*)`", stderr.partition("hint: ")[2])[1].split()


def start_announcing_loopback(theirs, *, inside=None, publish_bus=False):
    """Start a container that announces 127.0.0.1, and return its published port."""
    port = free_block(1)
    inside = inside or port
    ports = {f"{inside}/tcp": ("127.0.0.1", port)}
    if publish_bus:
        ports[f"{inside + 10000}/tcp"] = ("127.0.0.1", port + 10000)
    theirs.run("--port", str(inside), "--cluster-announce-ip", "127.0.0.1", ports=ports)
    until(partial(responds, "127.0.0.1", port))
    return port


@pytest.mark.slow
@pytest.mark.parametrize(("host", "publish_bus"), [("127.0.0.1", False), ("localhost", True)])
def test_the_hints_of_form_repair_containers_that_announce_loopback(theirs, host, publish_bus):
    ports = [start_announcing_loopback(theirs, publish_bus=publish_bus) for _ in range(2)]
    command = theirs.containers.command
    for expected in ("call", "call", "form"):
        stderr = command.fails(6, "form", "--shard", ",".join(f"{host}:{port}" for port in ports))
        assert "cannot become ready" in stderr
        advised = advised_command(stderr)
        assert advised[0] == expected
        command.ok(*advised)
    own = [f"{theirs.address(each)}:{port}" for each, port in zip(theirs.created, ports, strict=True)]
    assert advised == ["form", f"--shard={','.join(own)}"]


@pytest.mark.slow
def test_the_published_port_is_no_repair_for_an_announced_loopback_address(theirs):
    ports = [start_announcing_loopback(theirs, inside=free_block(1)) for _ in range(2)]
    command = theirs.containers.command
    form = advised_command(command.fails(4, "form", *(f"127.0.0.1:{port}" for port in ports)))
    assert "cluster-announce-ip" in advised_command(command.fails(6, *form))
    findings = json.loads(command("doctor", "--json", *form[1:3]).stdout)["findings"]
    assert {finding["cause"] for finding in findings if finding["level"] == "error"} == {"announced-loopback"}


@pytest.mark.thorough
def test_servers_that_moved_to_another_network_are_not_reported_as_healthy_before_they_meet(
    theirs: ExternalContainers,
) -> None:
    """For a few seconds, each reports that it is connected to the others at their old addresses."""
    elsewhere = theirs.engine.networks.create(f"{theirs.network.name}-2", labels={CLIENT: theirs.containers.name})
    for _ in range(3):
        theirs.run()
    command, old = theirs.containers.command, [theirs.address(container) for container in theirs.created]
    for address in old:
        until(partial(responds, address))
    command.ok("form", *(f"{address}:6379" for address in old), "--replicas", 0)
    for container in theirs.created:
        container.stop(timeout=5)
        theirs.network.disconnect(container)
        elsewhere.connect(container)
        container.start()
    before, theirs.network = theirs.network, elsewhere
    before.remove()
    new = [f"{theirs.address(container)}:6379" for container in theirs.created]
    until(lambda: "cluster_state:ok" in str(query(new[0].partition(":")[0], "CLUSTER", "INFO")))
    assert "has no link to" in command.ok("status", *new)
    command.ok("form", *new, "--replicas", 0)
    assert command("status", new[0], "--exit-code").returncode == 0


def test_stale_addresses_after_a_restart(theirs: ExternalContainers) -> None:
    for _ in range(3):
        theirs.run("--cluster-node-timeout", "2000")
    before = [theirs.address(each) for each in theirs.created]
    for address in before:
        until(partial(responds, address))
    command = theirs.containers.command
    command.ok("form", *(f"{address}:6379" for address in before))
    for each in theirs.created:
        each.stop(timeout=5)
    # Others take their addresses while they are down.
    nodes, theirs.created = theirs.created, [*theirs.created]
    for _ in nodes:
        theirs.run("--port", "7000")
    for each in nodes:
        each.start()
    after = [theirs.address(each) for each in nodes]
    assert not set(before) & set(after)
    for address in after:
        until(partial(responds, address))
    case = DoctorCase(command, *(f"{address}:6379" for address in after), ports=[])
    text = extract_finding(until(case.printed, accept=lambda printed: "(stale-address)" in printed), "stale-address")
    names = {f"{old}": f"172.28.0.{index + 2}" for index, old in enumerate(before)}
    names |= {f"{new}": f"172.28.0.{index + 8}" for index, new in enumerate(after)}
    check_golden_finding(
        "stale-address",
        "stale addresses after a restart",
        normalize_output(text, {theirs.containers.name: "valkey", **names}, []),
    )
    run_repair(text, "stale-address", command.env())
    assert case.errors() == set()


@pytest.mark.parametrize(
    ("published", "cause", "title"),
    [
        ((), "data-port-not-published", "the data port is not published"),
        ((6379,), "bus-port-not-published", "the bus port is not published"),
    ],
)
def test_a_port_that_is_not_published(
    theirs: ExternalContainers, published: tuple[int, ...], cause: str, title: str
) -> None:
    """The gateway is announced, but not all ports are published on it."""
    theirs.network.reload()
    gateway = theirs.network.attrs["IPAM"]["Config"][0]["Gateway"]
    theirs.run("--cluster-announce-ip", gateway, ports={f"{port}/tcp": (gateway, port) for port in published})
    address = theirs.address(theirs.created[0])
    until(partial(responds, address))
    query(address, "CLUSTER", "ADDSLOTSRANGE", "0", "16383")
    case = DoctorCase(theirs.containers.command, f"{address}:6379", ports=[])
    names = {theirs.containers.name: "valkey", f"{gateway.rpartition('.')[0]}.": "172.28.0."}
    check_golden_finding(cause, title, normalize_output(extract_finding(case.printed(), cause), names, []))


@contextlib.contextmanager
def other_machine() -> Iterator[tuple[str, NetnsCommand]]:
    """An address of this machine, and the command on another machine that reaches only this one."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    # 198.18.0.0/15 is for measurements (RFC 2544): no real network uses it.
    net = f"198.19.{os.getpid() % 256}.{4 * (worker % 64)}"
    ours, theirs = (f"{net.rpartition('.')[0]}.{int(net.rpartition('.')[2]) + at}" for at in (1, 2))
    here, there = f"vbd{os.getpid()}a", f"vbd{os.getpid()}b"
    with isolated_network("") as pid:
        for words in (
            ("ip", "link", "add", here, "type", "veth", "peer", "name", there, "netns", str(pid)),
            ("ip", "address", "add", f"{ours}/30", "dev", here),
            ("ip", "link", "set", here, "up"),
            (*netns_prefix(pid), "ip", "address", "add", f"{theirs}/30", "dev", there),
            (*netns_prefix(pid), "ip", "link", "set", there, "up"),
        ):
            subprocess.run(words, check=True, capture_output=True, timeout=60)
        try:
            yield ours, NetnsCommand(Path("/nonexistent"), pid=pid)
        finally:
            subprocess.run(["ip", "link", "delete", here], check=False, capture_output=True, timeout=60)


def test_container_addresses_seen_from_another_machine(theirs: ExternalContainers) -> None:
    """The nodes reach each other, but send clients on other machines to addresses that only the nodes can reach."""
    first = free_block(3)
    for index in range(3):
        theirs.run(ports={"6379/tcp": first + index})
    addresses = [theirs.address(each) for each in theirs.created]
    for address in addresses:
        until(partial(responds, address))
    theirs.containers.command.ok("form", *(f"{address}:6379" for address in addresses))
    with other_machine() as (machine, command):
        where = [f"{machine}:{first + index}" for index in range(3)]
        case = DoctorCase(command, *where, ports=[])
        assert case.errors() == {(each, "announced-container-address") for each in where}
        # One address alone does not tell which other ones work.
        one = DoctorCase(command, where[0], ports=[])
        assert (f"{addresses[1]}:6379", "announced-unreachable") in one.errors()
        names = {f"{old}": f"172.28.0.{index + 2}" for index, old in enumerate(addresses)}
        names |= {machine: "192.0.2.1", theirs.containers.name: "valkey"}
        printed = extract_finding(case.printed(), "announced-container-address")
        ports = {str(first + index): str(7000 + index) for index in range(3)}
        check_golden_finding(
            "announced-container-address",
            "container addresses are announced to clients elsewhere",
            normalize_output(printed, names | ports, []),
        )
        document = json.loads(command("doctor", *where, "-o", "json").stdout)
        assert document["remap"] == {f"{a}:6379": b for a, b in zip(addresses, where, strict=True)}
        # The printed snippet works: real client libraries use it to write and read on every node.
        keys = dict(zip(SNIPPETS, ("key", "a", "b", "c", "d", "e"), strict=True))
        for client in SNIPPETS if THOROUGH else ("redis-py", "glide", "node-redis", "ioredis"):  # and their forks
            key = keys[client]
            text = snippet_of(case.printed("--client", client).splitlines())
            argv = snippet_command(client, text.replace('"key"', f'"{key}"'), sys.executable)
            assert run_in_netns(command.pid, *argv, cwd=CLIENTS) == "value\n"


def snippet_of(lines: list[str]) -> str:
    """Extract the snippet from the doctor's output."""
    start = next(index for index, line in enumerate(lines) if line.startswith("Clients on this machine"))
    block = itertools.takewhile(lambda line: not line or line.startswith("    "), lines[start + 2 :])
    return "\n".join(line.removeprefix("    ") for line in block)
