"""Facts about a container engine: where it runs, what is taken there, and how its replies and archives are read."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import anyio
import pytest

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.server_versions import Version
from valkey_bootstrap.planning.site import Engine, EngineLocation, ServerInfo, server_from_tag
from valkey_bootstrap.planning.subnets import choose_network
from valkey_bootstrap.runtimes import addresses
from valkey_bootstrap.runtimes.engine import facts
from valkey_bootstrap.runtimes.engine.archives import pack_files, unpack_file
from valkey_bootstrap.runtimes.engine.facts import (
    classify_location,
    detect_location,
    network_subnets,
    own_container_id,
    taken_ports,
)
from valkey_bootstrap.runtimes.engine.images import _update_layer_progress
from valkey_bootstrap.runtimes.engine.netns import NamespaceOrigin
from valkey_bootstrap.runtimes.engine.sidecar import parse_probe_log
from valkey_bootstrap.runtimes.port_probes import LocalOrigin
from valkey_bootstrap.runtimes.server_state import ProbeResult

SOCKET = "unix:///var/run/docker.sock"
LINUX = {"OperatingSystem": "Debian GNU/Linux 12 (bookworm)", "Name": "me", "SecurityOptions": ["name=seccomp"]}
DESKTOP = {"OperatingSystem": "Docker Desktop", "Name": "docker-desktop", "SecurityOptions": ["name=seccomp"]}
ROOTLESS = {**LINUX, "SecurityOptions": ["name=seccomp,profile=default", "name=rootless", "name=cgroupns"]}
ROOTLESS_PODMAN = {
    **LINUX,
    "SecurityOptions": ["name=seccomp,profile=default"],
    "Rootless": True,
    "BuildahVersion": "1.28.2",
}
"""Recorded from Podman 4.3.1."""
MINIMAL_INFO = {"Name": "me", "SecurityOptions": None}
OURS = "0123456789ab"


@pytest.mark.parametrize(
    ("host", "info", "system", "inside", "place"),
    [
        (SOCKET, LINUX, "linux", False, "local"),
        (SOCKET, MINIMAL_INFO, "linux", False, "local"),
        # An engine behind a local socket runs here, even if it has another name.
        (SOCKET, {**LINUX, "Name": "other"}, "linux", False, "local"),
        ("/run/docker.sock", {**LINUX, "Name": "other"}, "linux", False, "local"),
        ("npipe:////./pipe/docker_engine", {**LINUX, "Name": "other"}, "win32", False, "desktop"),
        # Reached over TCP, but on this machine.
        ("tcp://127.0.0.1:2375", LINUX, "linux", False, "local"),
        ("unix:///run/user/1000/docker.sock", ROOTLESS, "linux", False, "rootless"),
        (SOCKET, ROOTLESS_PODMAN, "linux", False, "rootless"),
        (SOCKET, {**ROOTLESS_PODMAN, "Rootless": False}, "linux", False, "local"),
        (SOCKET, {**LINUX, "Name": "colima"}, "linux", False, "desktop"),
        ("unix:///home/me/.docker/desktop/docker.sock", DESKTOP, "linux", False, "desktop"),
        (SOCKET, DESKTOP, "darwin", False, "desktop"),
        ("npipe:////./pipe/docker_engine", DESKTOP, "win32", False, "desktop"),
        ("tcp://127.0.0.1:2375", DESKTOP, "linux", False, "desktop"),
        # Colima, OrbStack, Rancher Desktop: a virtual machine that names no product.
        ("unix:///Users/me/.colima/docker.sock", {**LINUX, "Name": "colima"}, "darwin", False, "desktop"),
        ("tcp://10.0.0.9:2376", {**LINUX, "Name": "far"}, "linux", False, "remote"),
        ("ssh://far", {**LINUX, "Name": "far"}, "linux", False, "remote"),
        ("tcp://10.0.0.9:2376", {**LINUX, "Name": "far"}, "darwin", False, "remote"),
        # An engine in another container next to ours, by its name or address.
        ("tcp://docker:2376", {**LINUX, "Name": "b1946ac92492"}, "linux", True, "dind"),
        ("tcp://172.18.0.2:2375", {**LINUX, "Name": "b1946ac92492"}, "linux", True, "dind"),
        # From a container to some machine, and from a machine to an engine in a container.
        ("tcp://docker:2376", {**LINUX, "Name": "builder"}, "linux", True, "remote"),
        ("tcp://172.18.0.2:2375", {**LINUX, "Name": "b1946ac92492"}, "linux", False, "remote"),
        # The engine's socket mounted into a container, or an engine of its own in one.
        (SOCKET, {**LINUX, "Name": "outside"}, "linux", True, "nested"),
        (SOCKET, {**ROOTLESS, "Name": "outside"}, "linux", True, "dev-container"),
        (SOCKET, DESKTOP, "linux", True, "dev-container"),
    ],
)
def test_where_an_engine_runs(
    host: str, info: dict[str, Any], system: str, inside: bool, place: EngineLocation
) -> None:
    containers = ["f" * 64, OURS + "0" * 52] if inside else ["f" * 64]
    container = OURS if inside else ""
    assert (
        classify_location(host, info, containers, machine=container or "me", system=system, container=container)
        == place
    )


@pytest.mark.parametrize(("host", "name"), [(SOCKET, "me"), ("tcp://localhost:2375", "b1946ac92492")])
def test_an_engine_inside_a_container_is_local_there(host: str, name: str) -> None:
    info = {**LINUX, "Name": name}
    assert classify_location(host, info, ["f" * 64], machine=OURS, system="linux", container=OURS) == "local"


def test_a_machine_that_is_called_like_a_container_is_not_a_container() -> None:
    location = classify_location(SOCKET, LINUX, [OURS + "0" * 52], machine=OURS, system="linux", container="")
    assert location == "local"


MOUNTS = f"""\
700 690 0:50 / / rw,relatime - overlay overlay rw
711 700 254:1 /docker/containers/{"e" * 64}/mounts/shm /docker/containers/{"e" * 64}/mounts/shm rw - ext4 /dev/vda1 rw
712 700 254:1 /var/lib/docker/containers/{OURS}{"0" * 52}/hostname /etc/hostname rw,relatime - ext4 /dev/vda1 rw
"""
"""The mounts of a container that runs its own engine with another container."""


def test_a_container_with_a_chosen_host_name_knows_its_id() -> None:
    assert own_container_id(MOUNTS, "dev") == OURS + "0" * 52
    assert own_container_id("", OURS) == OURS


@pytest.mark.parametrize(("network", "place"), [("bridge", "nested"), ("host", "local")])
def test_a_container_on_the_network_of_its_machine_reaches_what_the_machine_does(
    network: str, place: EngineLocation, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "mounts").write_text(MOUNTS)
    monkeypatch.setattr(facts, "_CONTAINER_MARKERS", (tmp_path,))
    monkeypatch.setattr(facts, "_MOUNTS", tmp_path / "mounts")
    monkeypatch.setenv("DOCKER_HOST", SOCKET)
    listed = {"Id": OURS + "0" * 52, "HostConfig": {"NetworkMode": network}}
    assert detect_location(LINUX, [listed]) == place


@pytest.mark.parametrize(
    ("info", "product"),
    [(DESKTOP, "docker"), (ROOTLESS_PODMAN, "podman"), ({**LINUX, "Name": "lima-rancher-desktop"}, "rancher-desktop")],
)
def test_the_product_of_an_engine(info, product):
    assert facts.engine_product(info) == product


def container(name: str, *ports: dict[str, Any], **labels: str) -> dict[str, Any]:
    return {"Names": [f"/{name}"], "Labels": labels, "Ports": list(ports)}


def published(port: int, ip: str = "127.0.0.1", kind: str = "tcp") -> dict[str, Any]:
    return {"IP": ip, "PrivatePort": 80, "PublicPort": port, "Type": kind}


def test_published_ports_are_taken_by_name() -> None:
    ours = {"valkey-bootstrap.cluster": "valkey"}
    containers = [
        container("web", published(8080, "0.0.0.0"), published(8080, "::"), {"PrivatePort": 443, "Type": "tcp"}),
        container("valkey0", {"PublicPort": 6379}, **ours),
        container("valkey1", published(6380), published(16380, "172.28.0.1"), **ours),
        container("dns", published(53, kind="udp")),
        {**container("idle"), "Ports": None},
    ]
    assert taken_ports(containers, "remote") == {
        8080: "the container web",
        6379: 'the cluster "valkey"',
        6380: 'the cluster "valkey"',
        16380: 'the cluster "valkey"',
    }


@pytest.fixture
def listener() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def test_ports_of_this_machine_are_taken_if_the_engine_runs_here(listener: int) -> None:
    assert listener in taken_ports([], "local")
    assert listener not in taken_ports([], "remote")
    # The engine's own proxy listens there, too, but the name of the container is more useful.
    assert taken_ports([container("web", published(listener))], "local")[listener] == "the container web"


def test_subnets_of_networks() -> None:
    def network(*subnets: str) -> dict[str, Any]:
        return {"IPAM": {"Config": [{"Subnet": each} for each in subnets]}}

    networks = [
        network("172.17.0.0/16"),
        network("172.28.0.0/26", "fd00::/64"),
        # Engines before 25 accept a subnet that is not written as a network address.
        network("172.28.5.9/24"),
        {"IPAM": {"Config": None}},
        {"IPAM": {"Config": [{}]}},
    ]
    taken = network_subnets(networks)
    assert taken == {"172.17.0.0/16", "172.28.0.0/26", "fd00::/64", "172.28.5.0/24"}
    choose_network("valkey", 6, sorted(taken))


def test_names_are_resolved_as_on_this_machine() -> None:
    resolved = addresses.resolve_hosts(["localhost", "127.0.0.1", "nowhere.invalid", "192.0.2.77"])
    assert {name: each.whose for name, each in resolved.items()} == {
        "localhost": "loopback",
        "127.0.0.1": "loopback",
        "192.0.2.77": "elsewhere",
    }


def test_subnets_of_this_machine_can_be_used_for_planning() -> None:
    routed = addresses.routed_subnets()
    assert "127.0.0.0/8" in routed
    assert not any(each.endswith(("/0", "/0.0.0.0")) for each in routed)
    choose_network("valkey", 6, routed)


@pytest.mark.parametrize(
    ("version", "numbers"), [("28.2.2", (28, 2, 2)), ("20.10.24+dfsg1", (20, 10, 24)), ("", ()), ("dev", ())]
)
def test_the_version_of_an_engine(version, numbers):
    assert Engine("local", version).version_numbers == numbers


@pytest.mark.parametrize(
    ("image", "flavor", "version"),
    [
        ("valkey/valkey:9.1", "valkey", (9, 1, 0)),
        ("valkey/valkey:8.1.3-alpine", "valkey", (8, 1, 3)),
        ("valkey:9", "valkey", (9, 0, 0)),
        ("redis:7.0.15-bookworm", "redis", (7, 0, 15)),
        ("localhost:5000/mirror/valkey:v8.0", "valkey", (8, 0, 0)),
        ("valkey/valkey-bundle:9.0", "valkey", (9, 0, 0)),
        ("valkey/valkey:8.1@sha256:" + "a" * 64, "valkey", (8, 1, 0)),
    ],
)
def test_the_server_is_known_from_the_tag(image: str, flavor: Any, version: Version) -> None:
    assert server_from_tag(image) == ServerInfo(flavor, version, image)


@pytest.mark.parametrize(
    "image",
    [
        "valkey/valkey",
        "valkey/valkey:latest",
        "valkey:unstable",
        "valkey@sha256:" + "6f" * 32,
        "debian:12",
        "localhost:5000/debian:12",
    ],
)
def test_tags_without_a_known_server(image: str) -> None:
    assert server_from_tag(image) is None


# Lines of a pull as an engine streams them, whether each is progress, and the bytes of all layers afterwards.
PULL: list[tuple[dict[str, Any], bool, dict[str, tuple[int, int]]]] = [
    ({"status": "Pulling from valkey/valkey", "id": "9.1"}, False, {}),
    ({"status": "Pulling fs layer", "progressDetail": {}, "id": "a"}, True, {"a": (0, 0)}),
    ({"status": "Already exists", "progressDetail": {}, "id": "b"}, True, {"a": (0, 0), "b": (1, 1)}),
    ({"status": "Waiting", "progressDetail": {}, "id": "a"}, False, {"a": (0, 0), "b": (1, 1)}),
    (
        {"status": "Downloading", "progressDetail": {"current": 40, "total": 100}, "id": "a"},
        True,
        {"a": (40, 100), "b": (1, 1)},
    ),
    (
        {"status": "Downloading", "progressDetail": {"current": 100, "total": 100}, "id": "a"},
        True,
        {"a": (99, 100), "b": (1, 1)},
    ),
    ({"status": "Verifying Checksum", "progressDetail": {}, "id": "a"}, False, {"a": (99, 100), "b": (1, 1)}),
    (
        {"status": "Extracting", "progressDetail": {"current": 50, "total": 100}, "id": "a"},
        False,
        {"a": (99, 100), "b": (1, 1)},
    ),
    # A repeated line does not start the layer again, and a download of unknown size is no progress.
    ({"status": "Pulling fs layer", "progressDetail": {}, "id": "a"}, True, {"a": (99, 100), "b": (1, 1)}),
    ({"status": "Downloading", "progressDetail": {"current": 5}, "id": "a"}, False, {"a": (99, 100), "b": (1, 1)}),
    ({"status": "Pull complete", "progressDetail": {}, "id": "a"}, True, {"a": (100, 100), "b": (1, 1)}),
    ({"status": "Digest: sha256:0"}, False, {"a": (100, 100), "b": (1, 1)}),
    ({"status": "Status: Downloaded newer image"}, False, {"a": (100, 100), "b": (1, 1)}),
    ({}, False, {"a": (100, 100), "b": (1, 1)}),
]


def test_the_progress_of_a_pull() -> None:
    layers: dict[str, tuple[int, int]] = {}
    for line, is_progress, then in PULL:
        assert _update_layer_progress(line, layers) == is_progress, line
        assert layers == then


HOSTS = """127.0.0.1\tlocalhost
::1\tlocalhost ip6-localhost
# 10.0.0.1 commented.out
172.17.0.1\thost-gateway.valkey-bootstrap # 10.0.0.2 in.a.comment

172.28.0.2\tvalkey0 alias
"""


@pytest.mark.parametrize(
    ("name", "address"),
    [
        ("localhost", "127.0.0.1"),
        ("ip6-localhost", "::1"),
        ("host-gateway.valkey-bootstrap", "172.17.0.1"),
        ("Alias", "172.28.0.2"),
        ("commented.out", None),
        ("in.a.comment", None),
        ("valkey", None),
        ("127.0.0.1", None),
    ],
)
def test_a_name_in_the_hosts_of_a_container(name: str, address: str | None) -> None:
    assert addresses.find_in_hosts_file(HOSTS, name) == address


def test_archives_hold_what_was_packed_for_the_server_alone() -> None:
    import io
    import tarfile

    packed = pack_files("data/server", {"valkey.conf": b'port "6379"\n', "secret": b"\x00\xff"})
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        entries = {each.name: (each.mode, each.uid, each.gid) for each in archive}
    assert entries == {
        "data": (0o755, 0, 0),
        "data/server": (0o700, 999, 999),
        "data/server/valkey.conf": (0o400, 999, 999),
        "data/server/secret": (0o400, 999, 999),
    }
    assert unpack_file([packed[:700], packed[700:]]) == b'port "6379"\n'


def test_an_archive_without_a_file() -> None:
    with pytest.raises(ValueError, match="contains no file"):
        unpack_file([pack_files("server", {})])


async def test_a_probe_origin_that_cannot_be_entered_reaches_nothing(listener: int) -> None:
    for origin in (NamespaceOrigin("nowhere", "", lambda: None), NamespaceOrigin("nowhere", "", 2**22 + 1)):
        assert await origin.dial("127.0.0.1", listener, timeout=1) == ProbeResult("unreachable")


async def test_this_machine_as_a_probe_origin(listener: int) -> None:
    here = LocalOrigin()
    assert await here.dial("127.0.0.1", listener, timeout=60) == ProbeResult("open")
    assert await here.dial("localhost", listener, timeout=60) == ProbeResult("open")
    assert await here.dial("nowhere.invalid", listener, timeout=60) == ProbeResult("unresolvable")
    with socket.socket() as bound:
        # The port is bound, so that no other program takes it, but nothing listens.
        bound.bind(("127.0.0.1", 0))
        shut = Address("127.0.0.1", bound.getsockname()[1])
        assert await here.dial(shut.host, shut.port, timeout=60) == ProbeResult("refused")


async def test_a_kernel_without_ipv6_uses_the_other_address_of_a_name(
    listener: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def both(host: str, port: int, **_: Any) -> list[Any]:
        return [(-1, socket.SOCK_STREAM, 0, "", ("::1", port, 0, 0)), *socket.getaddrinfo("127.0.0.1", port, type=1)]

    monkeypatch.setattr(anyio, "getaddrinfo", both)
    assert await LocalOrigin().dial("localhost", listener, timeout=60) == ProbeResult("open")


@pytest.mark.parametrize(
    ("line", "contact"),
    [
        ("Connecting to PRIMARY 10.0.0.2:6379", None),
        ("Non blocking connect for SYNC fired the event.", None),
        ("Primary replied to PING, replication can continue...", ProbeResult("open")),
        ("Master replied to PING, replication can continue...", ProbeResult("open")),
        ("Failed to read response from the server: Connection reset by peer", ProbeResult("open")),
        ("Error condition on socket for SYNC: Connection refused", ProbeResult("refused")),
        ("Error condition on socket for SYNC: No route to host", ProbeResult("unreachable")),
        ("Timeout connecting to the PRIMARY...", ProbeResult("silent")),
        ("Unable to connect to MASTER: No such file or directory", ProbeResult("unresolvable")),
        (
            "Error reply to PING from primary: '-DENIED Running in protected mode'",
            ProbeResult("open", "-DENIED Running in protected mode"),
        ),
    ],
)
def test_the_log_shows_whether_a_server_could_connect(line: str, contact: ProbeResult | None) -> None:
    assert (
        parse_probe_log(f"1:S 23 Nov 2026 10:00:00.000 * Ready to accept connections unix\n1:S ... * {line}\n")
        == contact
    )
