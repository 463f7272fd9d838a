"""The containers of nodes as the engine reports them: few privileges, no secrets, and nothing that is left behind."""

from __future__ import annotations

import io
import os
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import docker
import pytest
import redis

from tests.support.commands.rigs import open_rig
from tests.support.engine.containers import ContainerRig, docker_cli, image_of
from tests.support.prerequisites import require_root
from tests.support.raw_client import ask
from tests.support.waiting import until

pytestmark = [pytest.mark.servers, pytest.mark.docker]

OURS = "valkey-bootstrap."
ONE = ("--nodes", 1, "--replicas", 0)
TWO = ("--nodes", 2, "--replicas", 1)
SETTING = ("--set", "maxmemory=12345678")
TOGETHER = pytest.mark.xdist_group("containers-safety")


@pytest.fixture(scope="module")
def containers_of_two(tmp_path_factory):
    with open_rig("docker", tmp_path_factory.mktemp("safety") / "state") as new_rig:
        new_rig.ok(*TWO, *SETTING, "--memory", "64m")
        yield new_rig
        new_rig.ok("delete")
        new_rig.assert_nothing_left()


def inspected(containers: ContainerRig) -> list[dict[str, Any]]:
    attrs = [container.attrs for container in containers.containers()]
    assert len(attrs) == 2
    return attrs


def config_file(containers: ContainerRig, index: int) -> tuple[tarfile.TarInfo, str]:
    """The configuration file of a node, read from its container."""
    chunks, _ = containers.container(index).get_archive("/data/server/valkey.conf")
    with tarfile.open(fileobj=io.BytesIO(b"".join(chunks))) as archive:
        (entry,) = archive.getmembers()
        file = archive.extractfile(entry)
        assert file is not None
        return entry, file.read().decode()


@TOGETHER
def test_a_container_has_no_privileges(containers_of_two: ContainerRig) -> None:
    for attrs in inspected(containers_of_two):
        config, host = attrs["Config"], attrs["HostConfig"]
        assert config["User"] == "999:999"
        assert host["CapDrop"] == ["ALL"]
        assert host["ReadonlyRootfs"] is True
        assert not host["CapAdd"]
        assert host["SecurityOpt"] == ["no-new-privileges"]
        assert (host["Privileged"], host["PublishAllPorts"]) == (False, False)
        assert (host["NetworkMode"], host["PidMode"], host["IpcMode"], host["UsernsMode"]) == (
            containers_of_two.network_name,
            "",
            "private",
            "",
        )
        assert not host["Binds"]
        assert not host["Devices"]
        assert list(attrs["NetworkSettings"]["Networks"]) == [containers_of_two.network_name]


@TOGETHER
@pytest.mark.root
def test_the_server_process_has_no_privileges(containers_of_two: ContainerRig) -> None:
    require_root()
    for attrs in inspected(containers_of_two):
        status = Path(f"/proc/{attrs['State']['Pid']}/status").read_text()
        lines = dict(line.split(":", 1) for line in status.splitlines())
        assert lines["Uid"].split() == ["999"] * 4
        assert lines["Gid"].split() == ["999"] * 4
        assert {lines[name].strip() for name in ("CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb")} == {"0" * 16}
        assert lines["NoNewPrivs"].strip() == "1"


@TOGETHER
def test_a_container_that_exits_is_not_restarted(containers_of_two: ContainerRig) -> None:
    for attrs in inspected(containers_of_two):
        assert attrs["HostConfig"]["RestartPolicy"]["Name"] == "no"
        assert attrs["HostConfig"]["AutoRemove"] is False
    ask(containers_of_two.ports()[1], "CONFIG", "SET", "save", "")
    containers_of_two.container(1).kill()
    until(lambda: containers_of_two.container(1).status == "exited")
    done = containers_of_two("status", "--exit-code")
    assert done.returncode == 7
    assert containers_of_two.container(1).status == "exited"
    containers_of_two.ok(*TWO, *SETTING, "--memory", "64m")


@TOGETHER
def test_its_log_cannot_fill_the_disk(containers_of_two: ContainerRig) -> None:
    for attrs in inspected(containers_of_two):
        assert attrs["HostConfig"]["LogConfig"] == {"Type": "json-file", "Config": {"max-file": "2", "max-size": "10m"}}


@TOGETHER
def test_its_labels_are_ours_alone(containers_of_two: ContainerRig) -> None:
    name, api = containers_of_two.name, containers_of_two.engine.api
    image = api.inspect_image(image_of("valkey-9.1"))["Config"]["Labels"] or {}  # type: ignore[no-untyped-call]
    networks = api.networks(filters={"label": f"{OURS}cluster={name}"})
    volumes = api.volumes(filters={"label": f"{OURS}cluster={name}"})["Volumes"]
    assert [each["Name"] for each in networks] == [containers_of_two.network_name]
    assert sorted(each["Name"] for each in volumes) == [f"{name}0-data", f"{name}1-data"]
    of_containers = [each["Config"]["Labels"] for each in inspected(containers_of_two)]
    for labels in (*of_containers, *(each["Labels"] for each in (*networks, *volumes))):
        own = {key for key in labels if key not in image}
        assert own
        assert all(key.startswith(OURS) for key in own)
        assert labels[f"{OURS}cluster"] == name


@TOGETHER
def test_the_configuration_is_a_file_that_only_the_server_reads(containers_of_two: ContainerRig) -> None:
    image = containers_of_two.engine.images.get(image_of("valkey-9.1")).attrs["Config"]
    for index, each in enumerate(inspected(containers_of_two)):
        entry, text = config_file(containers_of_two, index)
        assert (oct(entry.mode & 0o7777), entry.uid, entry.gid) == ("0o400", 999, 999)
        assert 'maxmemory "12345678"' in text
        assert each["Config"]["Entrypoint"] == ["valkey-server"]
        assert each["Config"]["Cmd"] == ["/data/server/valkey.conf"]
        assert each["Config"]["Env"] == image["Env"]


@TOGETHER
def test_the_server_owns_its_data_directory(containers_of_two: ContainerRig) -> None:
    chunks, stat = containers_of_two.container(0).get_archive("/data/server")
    with tarfile.open(fileobj=io.BytesIO(b"".join(chunks))) as archive:
        members = {entry.name: entry for entry in archive.getmembers()}
    assert stat is not None
    assert stat["name"] == "server"
    assert (oct(members["server"].mode & 0o7777), members["server"].uid) == ("0o700", 999)
    assert {entry.uid for entry in members.values()} == {999}
    assert {"server/nodes.conf", "server/appendonlydir", "server/valkey.conf"} <= members.keys()


@TOGETHER
def test_memory_is_limited_on_request_and_the_data_are_in_a_volume(containers_of_two: ContainerRig) -> None:
    for attrs in inspected(containers_of_two):
        assert (attrs["HostConfig"]["Memory"], attrs["HostConfig"]["MemorySwap"]) == (64 * 2**20, 64 * 2**20)
        assert attrs["State"]["OOMKilled"] is False
        (mount,) = attrs["Mounts"]
        assert (mount["Type"], mount["Name"], mount["Destination"]) == ("volume", f"{attrs['Name'][1:]}-data", "/data")


def test_a_limit_is_enforced(containers: ContainerRig) -> None:
    containers.ok("--nodes", 1, "--replicas", 0, "--memory", "32m", "--ephemeral")
    port = containers.ports()[0]

    def fill() -> None:
        for number in range(64):
            ask(port, "SET", f"{{06S}}{number}", "x" * 2**20)

    with pytest.raises(redis.ConnectionError):
        fill()
    until(lambda: containers.container(0).status == "exited")
    assert containers.container(0).attrs["State"]["ExitCode"] == 137
    assert "(server-memory)" in containers("doctor").stdout
    containers.ok("delete")
    containers.assert_nothing_left()


# Volumes.


@pytest.fixture(scope="module")
def image_with_volume(engine: docker.DockerClient) -> Iterator[str]:
    """An image that declares a volume, as official ones do."""
    tag = f"valkey-bootstrap-test:volume-{os.getpid()}"
    source = engine.containers.create(image_of("valkey-9.1"))
    try:
        image = source.commit(*tag.split(":"), changes="VOLUME /data")
    finally:
        source.remove(v=True)
    assert image.attrs["Config"]["Volumes"] == {"/data": {}}
    yield tag
    engine.images.remove(tag, force=True)


def volumes_of(containers: ContainerRig) -> list[str]:
    """The volumes of the nodes' containers, also those that the engine has named."""
    mounts = [mount for container in containers.containers() for mount in container.attrs["Mounts"]]
    return [mount["Name"] for mount in mounts if mount["Type"] == "volume"]


def existing(containers: ContainerRig) -> set[str]:
    return {each["Name"] for each in containers.engine.api.volumes()["Volumes"] or ()}


def test_ephemeral_makes_no_volume_and_memory_is_not_limited_by_default(containers: ContainerRig) -> None:
    containers.ok(*ONE, "--ephemeral")
    attrs = containers.container(0).attrs
    assert (attrs["HostConfig"]["Memory"], attrs["HostConfig"]["MemorySwap"]) == (0, 0)
    assert attrs["Mounts"] == []
    entry, _ = config_file(containers, 0)
    assert (oct(entry.mode & 0o7777), entry.uid) == ("0o400", 999)
    # The data survive a stop, also if the network is removed meanwhile. They are removed with the container.
    assert ask(containers.ports()[0], "SET", "key", "there") is True
    docker_cli("stop", *(str(container.name) for container in containers.containers()))
    docker_cli("network", "rm", containers.network_name)
    containers.ok(*ONE, "--ephemeral")
    assert ask(containers.ports()[0], "GET", "key") == "there"
    containers.ok("delete")
    containers.assert_nothing_left()


@pytest.mark.sampled("True")
@TOGETHER
@pytest.mark.parametrize("ephemeral", [True, False])
def test_volumes_that_an_image_declares_are_removed_with_the_cluster(
    containers: ContainerRig, image_with_volume: str, ephemeral: bool
) -> None:
    containers.ok("--nodes", 1, "--replicas", 0, "--image", image_with_volume, *(["--ephemeral"] if ephemeral else []))
    volumes = volumes_of(containers)
    if ephemeral:  # named by the engine
        assert [len(each) for each in volumes] == [64]
    else:
        assert volumes == [f"{containers.name}0-data"]
    assert set(volumes) <= existing(containers)
    assert containers.json("status")["health"] == "ok"
    containers.ok("delete")
    assert set(volumes) & existing(containers) == set()
    containers.assert_nothing_left()


@pytest.mark.thorough
@TOGETHER
def test_volumes_that_an_image_declares_are_removed_with_a_failed_creation(
    containers: ContainerRig, image_with_volume: str
) -> None:
    before = existing(containers)
    flags = (*TWO, "--image", image_with_volume, "--ephemeral", "--set", "no-such-setting=1")
    containers.fails(5, *flags, "--retain")
    volumes = volumes_of(containers)
    assert len(volumes) > 0
    assert set(volumes).isdisjoint(before)
    containers.ok("delete")
    assert set(volumes) & existing(containers) == set()
    containers.assert_nothing_left()
