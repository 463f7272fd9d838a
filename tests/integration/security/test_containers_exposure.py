"""Who can connect to a cluster in containers: what listens on this machine, and which ports a neighbour reaches.

The neighbour is a network namespace behind a veth pair, with this machine as its default route. So it is like a machine
of the same network segment that has a route to the containers.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import docker
import psutil
import pytest

from tests.support.clients.libraries import round_trip_command, run_client
from tests.support.engine.containers import (
    ContainerRig,
    announce_setup,
    make_container_rig,
    mapped_name,
    remove_container_rig,
)
from tests.support.network.free_ports import free_block
from tests.support.prerequisites import require_root

# One group for all that touches interfaces or the firewall.
pytestmark = [
    pytest.mark.servers,
    pytest.mark.docker,
    pytest.mark.root,
    pytest.mark.xdist_group("firewall"),
]

one_for_each_row = pytest.mark.sampled("[fixed-address", "[gateway]")
"""CI tries one strategy that publishes ports on a gateway, and one that does not."""

WAYS = [
    ("fixed-address", True),
    ("fixed-address", False),
    ("gateway", True),
    ("gateway", False),
    ("host-name", True),
    ("client-address", True),
]
VETH = f"vbn{os.getpid()}a"
"""This machine's end of the veth pair to the neighbour."""
PROBE_SCRIPT = """
import json, socket, sys
from concurrent.futures import ThreadPoolExecutor

def dial(target):
    try:
        with socket.create_connection((target[0], target[1]), 1.5):
            return "open"
    except TimeoutError:
        return "silent"
    except ConnectionRefusedError:
        return "refused"
    except OSError:
        return "unreachable"

targets = json.loads(sys.argv[1])
with ThreadPoolExecutor(32) as pool:
    print(json.dumps(list(pool.map(dial, targets))))
"""


@dataclass(frozen=True, slots=True)
class ExposedCluster:
    """A cluster of two nodes, and what listened on this machine before and after it was made."""

    containers: ContainerRig
    strategy: str
    publish: bool
    stderr: str
    ports: list[int]
    gateway: str
    addresses: list[str]
    before: set[tuple[str, int]]
    after: set[tuple[str, int]]

    @property
    def bus(self) -> list[int]:
        return [port + 10000 for port in self.ports]


def listeners() -> set[tuple[str, int]]:
    """What listens on TCP ports of this machine."""
    done = subprocess.run(["ss", "-ltnH"], capture_output=True, text=True, check=True)
    rows = [line.split()[3].rpartition(":") for line in done.stdout.splitlines()]
    return {(host, int(port)) for host, _, port in rows}


def host_gateway(engine: docker.DockerClient) -> str:
    """The address of docker0, which an engine reports only after its first restart."""
    bridge = engine.api.inspect_network("bridge")["Options"]["com.docker.network.bridge.name"]
    return next(each.address for each in psutil.net_if_addrs()[bridge] if each.family == socket.AF_INET)


@pytest.fixture(
    scope="module", params=WAYS, ids=lambda route: route[0] if route[1] else f"{route[0]}-no-publish"
)  # fmt: skip
def exposed(
    request: pytest.FixtureRequest, engine: docker.DockerClient, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ExposedCluster]:
    require_root()
    strategy, publish = request.param
    containers = make_container_rig(engine, tmp_path_factory.mktemp("exposed") / "state")
    try:
        # Bus ports that are not published are free on this machine. No other cluster gets these from `auto`: they are
        # above 32768, among the ports of outgoing connections.
        base = str(free_block(2, 23000))
        before = listeners()
        flags = [*announce_setup(strategy, request).flags, *([] if publish else ["--no-publish"]), "--base-port", base]
        done = containers("--nodes", 2, "--replicas", 0, *flags, "-v")
        assert done.returncode == 0, done.stderr
        after = listeners()
        network = engine.api.inspect_network(containers.network_name)
        inside = [each["IPv4Address"].partition("/")[0] for each in network["Containers"].values()]
        gateway = network["IPAM"]["Config"][0]["Gateway"]
        yield ExposedCluster(
            containers, strategy, publish, done.stderr, containers.ports(), gateway, sorted(inside), before, after
        )
        containers.ok("delete")
        containers.assert_nothing_left()
    finally:
        remove_container_rig(containers)


def listening_expected(exposed: ExposedCluster) -> set[tuple[str, int]]:
    """Return the allowed listeners: data ports on loopback, and data and bus ports where containers reach them."""
    data, bus = exposed.ports, exposed.bus
    local = {("127.0.0.1", port) for port in data}
    match exposed.strategy:
        case "fixed-address":
            return local if exposed.publish else set()
        case "gateway":
            return {(exposed.gateway, port) for port in (*data, *bus)} | (local if exposed.publish else set())
        case "host-name":
            # The name resolves to 127.0.0.1, the only route for clients on this machine.
            inside = host_gateway(exposed.containers.engine)
            return {(inside, port) for port in (*data, *bus)} | local
        case _:
            return local


@one_for_each_row
def test_what_listens_on_this_machine(exposed: ExposedCluster) -> None:
    block = {*exposed.ports, *exposed.bus}
    expected = listening_expected(exposed)
    if exposed.publish or exposed.strategy != "fixed-address":
        assert {each for each in exposed.before if each[1] in block} == set()
        assert {each for each in exposed.after if each[1] in block} == expected
    # Other tests open ports at the same time. So the cluster's ports beyond the block are read from the engine.
    bindings = [
        (where["HostIp"], int(where["HostPort"]))
        for each in exposed.containers.containers()
        for published in each.attrs["NetworkSettings"]["Ports"].values()
        for where in published or ()
    ]
    assert sorted(bindings) == sorted(expected)
    own = {
        address.address.partition("%")[0]
        for name, addresses in psutil.net_if_addrs().items()
        if not name.startswith(("lo", "docker", "br-"))
        for address in addresses
    }
    assert {host for host, _ in bindings}.isdisjoint({*own, "0.0.0.0", "::", "*", ""})


@contextmanager
def neighbour() -> Iterator[str]:
    """Create a network namespace whose default route is this machine, and yield its name."""
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    name, here, there = f"vbn-{os.getpid()}", VETH, f"vbn{os.getpid()}b"
    # 198.18.0.0/15 is for measurements (RFC 2544): no real network uses it.
    net = f"198.18.{os.getpid() % 256}.{4 * (worker % 64)}"
    ours, theirs = (f"{net.rpartition('.')[0]}.{int(net.rpartition('.')[2]) + at}" for at in (1, 2))
    inside = ("ip", "-n", name)
    try:
        for words in (
            ("ip", "netns", "add", name),
            ("ip", "link", "add", here, "type", "veth", "peer", "name", there, "netns", name),
            ("ip", "address", "add", f"{ours}/30", "dev", here),
            ("ip", "link", "set", here, "up"),
            (*inside, "address", "add", f"{theirs}/30", "dev", there),
            (*inside, "link", "set", there, "up"),
            (*inside, "route", "add", "default", "via", ours),
            # Packets to 127.0.0.1 take this route, too, since the namespace's loopback interface is down.
            ("ip", "netns", "exec", name, "sysctl", "-qw", f"net.ipv4.conf.{there}.route_localnet=1"),
            (*inside, "route", "add", "127.0.0.0/8", "via", ours),
        ):
            subprocess.run(words, check=True, capture_output=True, timeout=60)
        yield name
    finally:
        subprocess.run(["ip", "link", "delete", here], check=False, capture_output=True, timeout=60)
        subprocess.run(["ip", "netns", "delete", name], check=False, capture_output=True, timeout=60)


def probe_from(namespace: str, targets: list[tuple[str, int]]) -> dict[tuple[str, int], str]:
    words = ["ip", "netns", "exec", namespace, sys.executable, "-c", PROBE_SCRIPT, json.dumps(targets)]
    done = subprocess.run(words, check=True, capture_output=True, text=True, timeout=60)
    return dict(zip(targets, json.loads(done.stdout), strict=True))


def targets_of(exposed: ExposedCluster) -> dict[str, list[tuple[str, int]]]:
    """Return all routes that a neighbour could try."""
    data, bus = exposed.ports, exposed.bus
    own = [
        address.address
        for name, addresses in psutil.net_if_addrs().items()
        if name.startswith(("eth", "en", "vbn"))
        for address in addresses
        if address.family.name == "AF_INET"
    ]
    inside = host_gateway(exposed.containers.engine)
    return {
        "container data": list(zip(exposed.addresses, data, strict=True)),
        "container bus": list(zip(exposed.addresses, bus, strict=True)),
        "gateway data": [(exposed.gateway, port) for port in data],
        "gateway bus": [(exposed.gateway, port) for port in bus],
        "docker0 data": [(inside, port) for port in data],
        "docker0 bus": [(inside, port) for port in bus],
        "127.0.0.1 data": [("127.0.0.1", port) for port in data],
        "127.0.0.1 bus": [("127.0.0.1", port) for port in bus],
        "own addresses": [(address, port) for address in own for port in (*data, *bus)],
    }


@one_for_each_row
def test_a_neighbour_reaches_nothing(exposed: ExposedCluster) -> None:
    with neighbour() as namespace:
        targets = targets_of(exposed)
        outcomes = probe_from(namespace, [each for route in targets.values() for each in route])
    assert "open" not in outcomes.values(), outcomes
    # Nothing listens at this machine's own addresses, which proves that the neighbour's packets arrive.
    assert {outcomes[each] for each in targets["own addresses"]} == {"refused"}
    assert "other machines" not in exposed.stderr


def own_address() -> str:
    """Return this machine's address on the network of its default route."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect(("198.51.100.1", 9))  # nothing is sent
        address: str = probe.getsockname()[0]
    return address


def test_a_name_of_the_local_network_opens_the_ports_there_and_says_so(containers: ContainerRig) -> None:
    require_root()
    address = own_address()
    with mapped_name(f"vb-open-{os.getpid()}.local", address) as name:
        done = containers("--nodes", 2, "--replicas", 0, "--announce-host", name, "--insecure")
        assert done.returncode == 0, done.stderr
        assert f"warning: the ports are open to the network of {address} without a password" in done.stderr
        assert f"map {name} to 127.0.0.1" in done.stderr
        ports = containers.ports()
        assert [node["addresses"]["host"] for node in containers.nodes()] == [f"{name}:{port}" for port in ports]
    inside = host_gateway(containers.engine)
    block = {*ports, *(port + 10000 for port in ports)}
    opened = {(address, port) for port in ports}
    assert {each for each in listeners() if each[1] in block} == {(inside, port) for port in block} | opened
    with neighbour() as namespace:
        outcomes = probe_from(namespace, [(address, port) for port in sorted(block)])
    assert {each for each, outcome in outcomes.items() if outcome == "open"} == opened
    containers.ok("delete")
    containers.assert_nothing_left()


def test_an_address_of_the_local_network_is_opened_with_a_password(containers: ContainerRig) -> None:
    address = own_address()
    asked = ("--nodes", 2, "--replicas", 0, "--expose", address)
    assert "without a password (password-demanded)" in containers.fails(2, *asked)
    assert "is not an address of this machine" in containers.fails(2, *asked[:5], "203.0.113.7")
    containers.assert_nothing_left()
    done = containers(*asked, "--generate-password")
    assert done.returncode == 0, done.stderr
    assert f"the ports are open to the network of {address} without encryption" in done.stderr
    document = containers.json("status")
    ports = containers.ports()
    assert [node["addresses"]["announced"] for node in document["nodes"]] == [f"{address}:{port}" for port in ports]
    # The cluster bus has no authentication, so it is not exposed.
    block = {*ports, *(port + 10000 for port in ports)}
    assert {each for each in listeners() if each[1] in block} == {(address, port) for port in ports}
    password = Path(document["login"]["password_file"]).read_text()
    with neighbour() as namespace:
        argv = round_trip_command("redis-py", (address, ports[0]), "neighbour", 100)
        words = ["env", f"KEYS_PASSWORD={password}", "ip", "netns", "exec", namespace, *argv]
        assert run_client(words) == "100\n"
        outcomes = probe_from(namespace, [(address, port) for port in sorted(block)])
    assert {each for each, outcome in outcomes.items() if outcome == "open"} == {(address, port) for port in ports}
    assert containers.ok("doctor").count("error") == 0
    containers.ok("delete")
    containers.assert_nothing_left()
