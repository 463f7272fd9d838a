"""The doctor on containers: published ports, announced addresses, and probes from inside the network."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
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
from tests.support.asking import ask
from tests.support.clients.libraries import CLIENTS, SNIPPETS, snippet_command
from tests.support.commands.failures import at_moment
from tests.support.doctor_case import Case
from tests.support.engine.containers import CLIENT, Containers, make, remove
from tests.support.engine.own_engine import Inside, into
from tests.support.golden_findings import check, finding_in, plain, run_repair
from tests.support.needs import THOROUGH, require_root
from tests.support.network.free_ports import free_block
from tests.support.network.namespaces import own_network, run_in
from tests.support.waiting import until
from valkey_bootstrap.runtimes.engine.sidecar import PROBE

# Probing from inside needs root, as does blocking a port there.
pytestmark = [pytest.mark.servers, pytest.mark.docker, pytest.mark.root]

FOUR = ("--nodes", 4, "--replicas", 1)
SIX = ("--nodes", 6, "--replicas", 1)


class Ours(Case):
    """A cluster in containers that this tool created."""

    def __init__(self, containers: Containers) -> None:
        super().__init__(containers.command, containers.name, ports=containers.ports())
        self.containers = containers
        self._before: list[tuple[int, str, str]] = []

    def set(self, index: int, name: str, value: str) -> None:
        """CONFIG SET on a node, until `repair`."""
        before = self._ask(index, "CONFIG", "GET", name).splitlines()
        self._before.append((index, name, before[1] if len(before) > 1 else ""))
        assert self._ask(index, "CONFIG", "SET", name, value) == "OK"

    def repair(self) -> None:
        """Revert the changed settings, and wait until the cluster is healthy again."""
        while self._before:
            index, name, value = self._before.pop()
            assert self._ask(index, "CONFIG", "SET", name, value) == "OK"
        until(lambda: self.found() == {})

    def _ask(self, index: int, *words: str) -> str:
        """Send a command from inside the container, where protected mode allows it."""
        argv = ["valkey-cli", "-p", str(self.ports[index]), *words]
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

    def repaired(self, cause: str, printed: str = "") -> None:
        """Run the commands that the finding advises, and wait until it is gone."""
        run_repair(printed or finding_in(self.printed(), cause), cause, self.command.env())
        until(lambda: cause not in {found for _, found in self.found()})


@pytest.fixture(scope="module", params=[pytest.param("shared", marks=pytest.mark.xdist_group("doctor-containers"))])
def shared(engine: docker.DockerClient, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ours]:
    require_root()
    containers = make(engine, tmp_path_factory.mktemp("doctor") / "state")
    try:
        containers.ok(*SIX)
        yield Ours(containers)
    finally:
        remove(containers)


@pytest.fixture
def ours(shared: Ours) -> Iterator[Ours]:
    """A healthy cluster. Settings that a test has changed are restored afterwards."""
    yield shared
    shared.repair()


@pytest.fixture
def gateway(containers: Containers) -> Ours:
    """The same, published on the gateway."""
    require_root()
    containers.ok(*FOUR, "--announce", "gateway")
    return Ours(containers)


@pytest.mark.thorough
@pytest.mark.parametrize("strategy", ["fixed-address", "gateway", "client-address"])
def test_nothing_is_found_where_nothing_is_wrong(containers: Containers, strategy: str) -> None:
    require_root()
    containers.ok(*SIX, "--announce", strategy)
    case = Ours(containers)
    assert case.found() == {}
    assert "tested from" not in case.printed()


@pytest.mark.thorough
@pytest.mark.parametrize("version", ["valkey-8.1", "redis-7.0"])
def test_nothing_is_found_on_older_servers(engine: docker.DockerClient, tmp_path: Path, version: str) -> None:
    require_root()
    containers = make(engine, tmp_path / "state", version)
    try:
        containers.ok(*SIX)
        assert Ours(containers).found() == {}
    finally:
        remove(containers)


@contextlib.contextmanager
def blocked(container: Container, port: int, how: str = "DROP") -> Iterator[None]:
    """Block a port by a firewall rule in the container's own network."""
    container.reload()
    pid = container.attrs["State"]["Pid"]
    rule = ["INPUT", "-p", "tcp", "--dport", str(port), "-j", how]
    subprocess.run([*into(pid), "iptables", "-w", "10", "-I", *rule], check=True, timeout=60)
    try:
        yield
    finally:
        subprocess.run([*into(pid), "iptables", "-w", "10", "-D", *rule], check=True, timeout=60)


def test_a_node_that_only_this_machine_reaches_is_not_ready(containers: Containers) -> None:
    """The announced address works on this machine, but not in containers. The readiness check detects this."""
    require_root()
    base = free_block(3)

    def shut() -> None:
        pid = containers.container(1).attrs["State"]["Pid"]
        gateway = containers.engine.api.inspect_network(containers.network_name)["IPAM"]["Config"][0]["Gateway"]
        rule = ["INPUT", "-p", "tcp", "--dport", str(base + 1), "!", "-s", gateway, "-j", "REJECT"]
        subprocess.run([*into(pid), "iptables", "-w", "10", "-I", *rule], check=True, timeout=60)

    moment = {"event": "phase.started", "phase": "meet"}
    outcome = at_moment(containers, moment, shut, "--nodes", 3, "--replicas", 0, "--base-port", base)
    assert (outcome.code, outcome.error["code"]) == (5, "proof-failed")
    assert list(outcome.error["nodes"]) == [f"{containers.name}1"]
    containers.assert_nothing_left()


def test_a_bus_port_behind_a_firewall(ours: Ours) -> None:
    with blocked(ours.containers.container(4), ours.ports[4] + 10000):
        ours.compare("bus-port-blocked", "the bus port is blocked by a firewall", alone=True, wait=True)


def test_a_data_port_behind_a_firewall(ours: Ours) -> None:
    with blocked(ours.containers.container(1), ours.ports[1], "REJECT"):
        ours.compare("data-port-blocked", "the data port is blocked by a firewall")


async def test_without_root_containers_beside_the_nodes_dial(ours: Ours, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("valkey_bootstrap.runtimes.engine.runtime.can_enter", lambda _pids: False)
    cluster = await valkey_bootstrap.attach(ours.containers.name, runtime="docker")
    healthy = await cluster.doctor()
    assert healthy.findings == ()
    assert "as root" in healthy.evidence.untried[0]
    names = [node.name for node in cluster.nodes]
    with blocked(ours.containers.container(4), ours.ports[4] + 10000):
        # Each probe needs a new container, so only nodes without a link are probed. A link to a blocked port flaps, but
        # a node that others have forgotten cannot return through it.
        ours.set(1, "cluster-blacklist-ttl", "2")
        ask(ours.ports[1], "CLUSTER", "FORGET", ask(ours.ports[4], "CLUSTER", "MYID"))
        found = await cluster.doctor()
    assert [(finding.node, finding.cause) for finding in found.errors] == [(names[4], "bus-port-blocked")]
    beside = [dial for dial in found.evidence.dials if dial.vantage.startswith("the network of")]
    assert {dial.outcome for dial in beside if (dial.node, dial.port) == (names[4], "bus")} == {"silent"}
    assert {dial.outcome for dial in beside if (dial.node, dial.port) == (names[4], "data")} == {"open"}
    assert ours.containers.engine.containers.list(all=True, filters={"label": PROBE}) == []


@pytest.mark.thorough
def test_two_causes_at_once(ours: Ours) -> None:
    names = [node["name"] for node in ours.containers.nodes()]
    with blocked(ours.containers.container(4), ours.ports[4] + 10000):
        ours.set(0, "protected-mode", "yes")
        found = ours.errors()
        assert {(names[4], "bus-port-blocked"), (names[0], "protected-mode")} <= found


def test_protected_mode(ours: Ours) -> None:
    ours.set(2, "protected-mode", "yes")
    ours.document("protected-mode", "protected mode is on", alone=True)


def test_a_frozen_container(ours: Ours) -> None:
    frozen = ours.containers.container(5)
    frozen.pause()
    try:
        assert (frozen.name, "server-paused") in ours.errors()
    finally:
        frozen.unpause()


def test_an_announced_loopback_address(ours: Ours) -> None:
    ours.set(3, "cluster-announce-ip", "127.0.0.1")
    until(lambda: ours.known_as(3, by=0).startswith("127.0.0.1:"))
    ours.document("announced-loopback", "127.0.0.1 is announced")


def test_an_announced_name_that_containers_do_not_know(ours: Ours) -> None:
    ours.set(3, "cluster-announce-ip", "valkey.invalid")
    until(lambda: ours.known_as(3, by=0).startswith("valkey.invalid:"))
    ours.compare("announce-host-unresolvable", "the announced name cannot be resolved in containers")


def test_an_announced_name_that_leads_elsewhere(ours: Ours) -> None:
    """The name of another node, which all containers resolve; its port is another one, too."""
    names = [node["name"] for node in ours.containers.nodes()]
    ours.set(3, "cluster-announce-ip", names[0])
    ours.set(3, "cluster-announce-port", str(ours.ports[0]))
    until(lambda: ours.known_as(3, by=1).startswith(f"{names[0]}:{ours.ports[0]}"))
    ours.compare("announce-host-elsewhere", "the announced name leads to another server")


def test_an_announced_address_that_leads_elsewhere(ours: Ours) -> None:
    other = ours.known_as(0, by=1).partition(":")[0]
    ours.set(3, "cluster-announce-ip", other)
    ours.set(3, "cluster-announce-port", str(ours.ports[0]))
    until(lambda: ours.known_as(3, by=1).startswith(f"{other}:{ours.ports[0]}"))
    ours.compare("leads-elsewhere", "two nodes announce one address")


@pytest.mark.thorough
def test_an_announced_port_that_is_not_the_published_one(gateway: Ours) -> None:
    gateway.set(3, "cluster-announce-port", "7777")
    until(lambda: ":7777" in gateway.known_as(3, by=0))
    gateway.compare("announced-port-differs", "the announced port differs from the published one")
    gateway.set(2, "cluster-announce-bus-port", "17777")
    until(lambda: "@17777" in gateway.known_as(2, by=0))
    node = gateway.containers.nodes()[2]["name"]
    assert gateway.found()[node, "announced-port-differs"]["setting"] == "cluster-announce-bus-port"


class Theirs:
    """Manually started containers, on a network without fixed addresses."""

    def __init__(self, containers: Containers) -> None:
        self.containers = containers
        self.engine = containers.engine
        self.network = self.engine.networks.create(f"{containers.name}-theirs", labels={CLIENT: containers.name})
        self.made: list[Container] = []

    def run(self, *settings: str, ports: Mapping[str, int | tuple[str, int]] | None = None) -> Container:
        name = f"{self.containers.name}-t{len(self.made)}"
        container = self.engine.containers.run(
            self.containers.command.environment["VALKEY_BOOTSTRAP_IMAGE"],
            ["valkey-server", "--cluster-enabled", "yes", "--protected-mode", "no", "--save", "", *settings],
            name=name,
            detach=True,
            network=self.network.name,
            ports=dict(ports or {}),
            labels={CLIENT: self.containers.name},
        )
        self.made.append(container)
        return container

    def address(self, container: Container) -> str:
        container.reload()
        found: str = container.attrs["NetworkSettings"]["Networks"][self.network.name]["IPAddress"]
        return found

    def close(self) -> None:
        for container in self.made:
            with contextlib.suppress(docker.errors.NotFound):
                container.remove(force=True, v=True)
        self.network.remove()


@pytest.fixture
def theirs(containers: Containers) -> Iterator[Theirs]:
    require_root()
    made = Theirs(containers)
    yield made
    made.close()


def asked(host: str, *command: str, port: int = 6379) -> Any:
    with redis.Redis(host=host, port=port, socket_timeout=5) as client:
        return client.execute_command(*command)


def answers(host: str, port: int = 6379) -> bool:
    try:
        return bool(asked(host, "PING", port=port))
    except redis.ConnectionError:
        return False


@pytest.mark.sampled("False")
@pytest.mark.parametrize("same_port", [False, True])
def test_containers_of_others_are_formed_at_their_own_addresses_and_entered(theirs: Theirs, same_port: bool) -> None:
    ports = [free_block(1) for _ in range(3)]
    for port in ports:
        inside = port if same_port else 6379
        theirs.run("--port", str(inside), ports={f"{inside}/tcp": ("127.0.0.1", port)})
        until(partial(answers, "127.0.0.1", port))
    command = theirs.containers.command
    told = command.fails(6 if same_port else 4, "form", *(f"127.0.0.1:{port}" for port in ports))
    right = [
        f"{theirs.address(each)}:{port if same_port else 6379}" for each, port in zip(theirs.made, ports, strict=True)
    ]
    assert f"form {' '.join(right)} --replicas 0`" in told
    command.ok("form", *right, "--replicas", 0)
    document = command.json("doctor", right[0])
    assert document["findings"] == []
    places = {dial["from"] for dial in document["dials"]}
    assert places == {"this machine", *(f"inside {each.name}" for each in theirs.made)}


@pytest.mark.thorough
def test_servers_that_moved_to_another_network_are_not_called_healthy_before_they_meet(theirs: Theirs) -> None:
    """For a few seconds, each reports that it is connected to the others at their old addresses."""
    elsewhere = theirs.engine.networks.create(f"{theirs.network.name}-2", labels={CLIENT: theirs.containers.name})
    for _ in range(3):
        theirs.run()
    command, old = theirs.containers.command, [theirs.address(each) for each in theirs.made]
    for address in old:
        until(partial(answers, address))
    command.ok("form", *(f"{address}:6379" for address in old), "--replicas", 0)
    for each in theirs.made:
        each.stop(timeout=5)
        theirs.network.disconnect(each)
        elsewhere.connect(each)
        each.start()
    before, theirs.network = theirs.network, elsewhere
    before.remove()
    new = [f"{theirs.address(each)}:6379" for each in theirs.made]
    until(lambda: "cluster_state:ok" in str(asked(new[0].partition(":")[0], "CLUSTER", "INFO")))
    assert "has no link to" in command.ok("status", *new)
    command.ok("form", *new, "--replicas", 0)
    assert command("status", new[0], "--exit-code").returncode == 0


def test_stale_addresses_after_a_restart(theirs: Theirs) -> None:
    for _ in range(3):
        theirs.run("--cluster-node-timeout", "2000")
    before = [theirs.address(each) for each in theirs.made]
    for address in before:
        until(partial(answers, address))
    command = theirs.containers.command
    command.ok("form", *(f"{address}:6379" for address in before))
    for each in theirs.made:
        each.stop(timeout=5)
    # Others take their addresses while they are down.
    nodes, theirs.made = theirs.made, [*theirs.made]
    for _ in nodes:
        theirs.run("--port", "7000")
    for each in nodes:
        each.start()
    after = [theirs.address(each) for each in nodes]
    assert not set(before) & set(after)
    for address in after:
        until(partial(answers, address))
    case = Case(command, *(f"{address}:6379" for address in after), ports=[])
    text = finding_in(until(case.printed, accept=lambda printed: "(stale-address)" in printed), "stale-address")
    names = {f"{old}": f"172.28.0.{index + 2}" for index, old in enumerate(before)}
    names |= {f"{new}": f"172.28.0.{index + 8}" for index, new in enumerate(after)}
    check(
        "stale-address", "stale addresses after a restart", plain(text, {theirs.containers.name: "valkey", **names}, [])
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
def test_a_port_that_is_not_published(theirs: Theirs, published: tuple[int, ...], cause: str, title: str) -> None:
    """The gateway is announced, but not all ports are published on it."""
    theirs.network.reload()
    gateway = theirs.network.attrs["IPAM"]["Config"][0]["Gateway"]
    theirs.run("--cluster-announce-ip", gateway, ports={f"{port}/tcp": (gateway, port) for port in published})
    address = theirs.address(theirs.made[0])
    until(partial(answers, address))
    asked(address, "CLUSTER", "ADDSLOTSRANGE", "0", "16383")
    case = Case(theirs.containers.command, f"{address}:6379", ports=[])
    names = {theirs.containers.name: "valkey", f"{gateway.rpartition('.')[0]}.": "172.28.0."}
    check(cause, title, plain(finding_in(case.printed(), cause), names, []))


@contextlib.contextmanager
def other_machine() -> Iterator[tuple[str, Inside]]:
    """An address of this machine, and the command on another machine that reaches only this one."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    # 198.18.0.0/15 is for measurements (RFC 2544): no real network uses it.
    net = f"198.19.{os.getpid() % 256}.{4 * (worker % 64)}"
    ours, theirs = (f"{net.rpartition('.')[0]}.{int(net.rpartition('.')[2]) + at}" for at in (1, 2))
    here, there = f"vbd{os.getpid()}a", f"vbd{os.getpid()}b"
    with own_network("") as pid:
        for words in (
            ("ip", "link", "add", here, "type", "veth", "peer", "name", there, "netns", str(pid)),
            ("ip", "address", "add", f"{ours}/30", "dev", here),
            ("ip", "link", "set", here, "up"),
            (*into(pid), "ip", "address", "add", f"{theirs}/30", "dev", there),
            (*into(pid), "ip", "link", "set", there, "up"),
        ):
            subprocess.run(words, check=True, capture_output=True, timeout=60)
        try:
            yield ours, Inside(Path("/nonexistent"), pid=pid)
        finally:
            subprocess.run(["ip", "link", "delete", here], check=False, capture_output=True, timeout=60)


def test_container_addresses_seen_from_another_machine(theirs: Theirs) -> None:
    """The nodes reach each other, but send clients on other machines to addresses that only the nodes can reach."""
    first = free_block(3)
    for index in range(3):
        theirs.run(ports={"6379/tcp": first + index})
    addresses = [theirs.address(each) for each in theirs.made]
    for address in addresses:
        until(partial(answers, address))
    theirs.containers.command.ok("form", *(f"{address}:6379" for address in addresses))
    with other_machine() as (machine, command):
        where = [f"{machine}:{first + index}" for index in range(3)]
        case = Case(command, *where, ports=[])
        assert case.errors() == {(each, "announced-container-address") for each in where}
        # One address alone does not tell which other ones work.
        one = Case(command, where[0], ports=[])
        assert (f"{addresses[1]}:6379", "announced-unreachable") in one.errors()
        names = {f"{old}": f"172.28.0.{index + 2}" for index, old in enumerate(addresses)}
        names |= {machine: "192.0.2.1", theirs.containers.name: "valkey"}
        printed = finding_in(case.printed(), "announced-container-address")
        ports = {str(first + index): str(7000 + index) for index in range(3)}
        check(
            "announced-container-address",
            "container addresses are announced to clients elsewhere",
            plain(printed, names | ports, []),
        )
        document = json.loads(command("doctor", *where, "-o", "json").stdout)
        assert document["remap"] == {f"{a}:6379": b for a, b in zip(addresses, where, strict=True)}
        # The printed snippet works: real client libraries use it to write and read on every node.
        keys = dict(zip(SNIPPETS, ("key", "a", "b", "c", "d", "e"), strict=True))
        for client in SNIPPETS if THOROUGH else ("redis-py", "glide", "node-redis", "ioredis"):  # and their forks
            key = keys[client]
            text = snippet_of(case.printed("--client", client).splitlines())
            argv = snippet_command(client, text.replace('"key"', f'"{key}"'), sys.executable)
            assert run_in(command.pid, *argv, cwd=CLIENTS) == "value\n"


def snippet_of(lines: list[str]) -> str:
    """Extract the snippet from the doctor's output."""
    start = next(index for index, line in enumerate(lines) if line.startswith("Clients on this machine"))
    block = itertools.takewhile(lambda line: not line or line.startswith("    "), lines[start + 2 :])
    return "\n".join(line.removeprefix("    ") for line in block)
