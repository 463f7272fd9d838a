"""A server binary is replaced, removed, or newer than any known version."""

import json
import re
from pathlib import Path

import pytest

from tests.support.commands.rigs import every_mode, open_rig
from tests.support.engine.containers import image_of
from tests.support.external_servers import ExternalServers
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask

pytestmark = pytest.mark.servers


class ServerBinary:
    """A path at which a package manager installs servers."""

    def __init__(self, directory):
        self.path = Path(directory, "valkey-server")

    def install(self, version):
        self.path.unlink(missing_ok=True)
        self.path.symlink_to(find_server(version))
        return self.path

    def install_wrapper(self, name, version, before_start=""):
        """Install a script that calls itself `name`, and runs a real server after some lines of shell."""
        self.path.unlink(missing_ok=True)
        lines = ("#!/bin/sh", f'[ "$1" != --version ] || exec echo "{name} sha=0:0 build=1"', before_start)
        self.path.write_text("\n".join([*lines, f'exec "{find_server(version)}" "$@"', ""]))
        self.path.chmod(0o755)
        return self.path


@pytest.fixture
def program(tmp_path):
    return ServerBinary(tmp_path)


def running_servers(rig):
    return sorted(node["server"][: len("valkey 9.1")] for node in rig.nodes())


def starting_commands(rig):
    """Return the commands that start a server in a running deployment."""
    commands = [("restart",), ("set", "tcp-backlog=100")]
    if rig.mode == "cluster":
        commands.append(("add-node",))
    return commands


def start_with_newer_binary(rig, binary):
    """Only clusters can be upgraded, so the other modes get the newer binary at the old path."""
    if rig.mode == "cluster":
        rig.ok("upgrade", "--server", find_server("valkey-9.1"))
    else:
        binary.install("valkey-9.1")
        rig.ok("start")


def record_stale_binary(rig, recorded):
    """Leave a one-node cluster as earlier versions did: another binary ran it, but the record names the first."""
    (rig.directory / "valkey0" / "program.json").unlink()
    plan = json.loads(rig.command.ok("--dry-run", "--survey", "--name", "x", "--server", recorded, "--output", "json"))
    record = rig.directory / "cluster.json"
    name = f"{plan['server']['flavor']} {plan['server']['version']}"
    record.write_text(re.sub(r'"valkey 9\.1\.\d+"', f'"{name}"', record.read_text()))


@pytest.mark.sampled("cluster-yes", "sentinel-no")
@pytest.mark.parametrize("appendonly", ["yes", "no"])
@every_mode
def test_an_older_binary_is_refused_and_another_one_can_be_named(processes, program, appendonly):
    rig = processes
    rig.ok("--nodes", 2, "--replicas", 1, "--server", program.install("valkey-9.1"), f"--set=appendonly={appendonly}")
    rig.fill()
    servers = rig.running()
    program.install("valkey-8.1")
    for words in starting_commands(rig):
        assert "reinstall valkey 9.1" in rig.error(4, "older-server", *words)
    assert rig.running() == servers

    rig.ok("stop")
    stderr = rig.error(4, "older-server", "start")
    assert ("damaged" in stderr, rig.running()) == (False, {})
    assert (" upgrade " in stderr) == (rig.mode == "cluster")
    assert "reinstall valkey 9.1" in rig("doctor").stdout
    start_with_newer_binary(rig, program)
    assert rig.kept()


@pytest.mark.sampled("cluster", "standalone")
@every_mode
def test_files_are_not_reported_as_corrupt_if_their_writer_was_not_recorded(processes, program):
    rig = processes
    rig.ok("--nodes", 1, "--server", program.install("valkey-9.1"))
    rig.fill()
    rig.ok("stop")
    record_stale_binary(rig, program.install("redis-7.0"))
    assert "--lose-data" not in rig.error(4, "older-server", "start")
    start_with_newer_binary(rig, program)
    assert rig.kept()


def test_a_newer_binary_is_announced_and_nodes_of_both_can_be_reshaped(processes, program):
    rig = processes
    rig.ok("--nodes", 2, "--server", program.install("valkey-8.1"))
    rig.fill()
    program.install("valkey-9.1")
    stderr = rig.stderr("restart", "--node", 0)
    assert (stderr.count("replaces valkey 8.1"), stderr.count("cannot be undone")) == (1, 1)
    assert running_servers(rig) == ["valkey 8.1", "valkey 9.1"]
    assert re.fullmatch(r"valkey 9\.1\.\d+, valkey 8\.1\.\d+", rig.listed()["server"])
    assert re.search(r"^valkey 8\.1\.\d+: valkey1$", rig.ok("status"), re.MULTILINE)

    # The new node gets slots by a job from one source, and key by key from the other.
    rig.ok("scale", "--nodes", 3)
    rig.error(4, "older-server", "reshard", "--from", 0, "--to", 1, "--count", 10)
    before = rig.running()
    rig.ok("upgrade", "--server", program.path)
    assert [name for name, pid in rig.running().items() if pid != before[name]] == ["valkey1"]
    assert (running_servers(rig), rig.kept()) == (["valkey 9.1"] * 3, True)
    assert "replaces" not in rig.stderr("restart", "--node", 1)


def test_nodes_that_lack_a_setting_restart_and_grow_beside_newer_ones(processes, program):
    rig = processes
    rig.ok("--nodes", 2, "--server", program.install("redis-7.0"))
    rig.fill()
    program.install("valkey-8.1")
    assert rig.stderr("add-node").count("new nodes run valkey 8.1") == 1
    assert "CONFIG" not in rig.stderr("restart", "--node", 0)
    rig.ok("restart")
    assert rig.kept()
    # Now it is the cluster's binary: there is no notice, and a failed node could be rolled back.
    assert "warning: new nodes" not in rig.stderr("add-node")
    assert "rolled back" not in rig.stderr("upgrade", "--server", find_server("valkey-9.1"))


@pytest.mark.sampled("standalone")
@every_mode
def test_a_binary_that_does_not_start_is_not_recorded_as_the_writer(processes, program):
    rig = processes
    rig.ok("--nodes", 1, "--server", program.install("valkey-8.1"))
    rig.fill()
    rig.ok("stop")
    program.install_wrapper("Valkey server v=9.1.0", "valkey-9.1", 'grep -q "/valkey0" "$1" && exit 1')
    assert rig("start").returncode != 0
    program.install("valkey-8.1")
    assert "warning" not in rig.stderr("start")
    assert rig.kept()


@pytest.mark.sampled("cluster")
@every_mode
def test_running_servers_count_if_their_binary_was_not_recorded(processes, program):
    rig = processes
    rig.ok("--nodes", 1, "--server", program.install("valkey-9.1"))
    rig.fill()
    record_stale_binary(rig, program.install("valkey-8.1"))
    servers = rig.running()
    for words in starting_commands(rig):
        rig.error(4, "older-server", *words)
    assert rig.running() == servers


@pytest.mark.thorough
def test_zones_in_the_nodes_file_do_not_crash_an_older_server(rig):
    def flags(version):
        return ("--image", image_of(version)) if rig.runtime == "docker" else ("--server", find_server(version))

    rig.ok("--nodes", 2, "--replicas", 1, "--zones", "a,b", *flags("valkey-9.1"))
    rig.fill()
    rig.ok("upgrade", *flags("valkey-9.0"))
    assert (running_servers(rig), rig.kept()) == (["valkey 9.0"] * 2, True)


@pytest.mark.sampled("1-no")
@pytest.mark.parametrize("appendonly", ["yes", "no"])
@pytest.mark.parametrize("replicas", [0, 1])
def test_a_first_node_that_fails_after_its_start_is_rolled_back(processes, program, replicas, appendonly):
    rig = processes
    nodes = ("--nodes", 2, "--replicas", replicas)
    rig.ok(*nodes, "--server", find_server("valkey-8.1"), "--set", f"appendonly={appendonly}")
    rig.fill()
    # It runs and saves, but sends clients to host names that no node has.
    lost = """! grep -q '^cluster-enabled' "$1" || set -- "$1" --cluster-preferred-endpoint-type hostname"""
    program.install_wrapper("Valkey server v=9.1.0", "valkey-9.1", lost)
    stderr = rig.fails(6, "upgrade", "--server", program.path, "--timeout", 6)
    assert ("is running as before" in stderr, "damaged" in stderr) == (True, False), stderr
    rig.assert_well()
    assert (running_servers(rig), rig.kept()) == (["valkey 8.1"] * 2, True)


def test_a_redis_that_demands_the_setting_for_its_bus_gets_it(processes, program):
    setting = "cluster-bus-port-protected-mode"
    demands = f"""! grep -q '^cluster-enabled' "$1" || grep -q '^{setting} "no"' "$1" || exit 1
    sed -i '/^{setting}/d' "$1\""""
    processes.ok("--nodes", 2, "--server", program.install_wrapper("Redis server v=8.12.0", "redis-7.0", demands))
    assert processes.json("set")["by_hand"] == {}


def test_a_server_that_is_newer_than_the_tables_is_queried(processes, program, tmp_path):
    rig = processes
    rig.ok("--nodes", 1, "--server", find_server("valkey-8.1"), "--zones", "a")
    rig.fill()
    # It lacks two settings that the table expects, and writes the old format.
    future = program.install_wrapper("Valkey server v=12.0.0", "valkey-8.1")
    stderr = rig.stderr("upgrade", "--server", future)
    assert "this may not be reversible" in stderr
    rig.ok("save", tmp_path / "backup")
    ask(rig.ports()[0], "FLUSHALL")
    rig.ok("load", tmp_path / "backup")
    assert rig.kept()


@pytest.mark.docker
def test_new_containers_get_the_image_of_the_others_until_an_upgrade(containers):
    rig = containers
    images = rig.engine.images
    tag = f"{rig.name}:latest"
    images.get(image_of("valkey-8.1")).tag(tag)
    try:
        rig.ok("--nodes", 1, "--image", tag)
        rig.fill()
        images.get(image_of("valkey-9.1")).tag(tag)
        rig.ok("add-node")
        assert running_servers(rig) == ["valkey 8.1"] * 2
        assert "cannot be undone" in rig.stderr("upgrade", "--image", tag)
        assert (running_servers(rig), rig.kept()) == (["valkey 9.1"] * 2, True)
        assert rig.listed()["server"].startswith("valkey 9.1")
    finally:
        images.remove(tag, force=True)


@pytest.mark.thorough
def test_valkey_8_and_redis_8_never_meet(command, tmp_path):
    servers = ExternalServers(tmp_path / "servers")
    try:
        valkey, redis = (servers.start(binary=find_server(each)).address for each in ("valkey-8.1", "redis-8.8"))
        assert "(incompatible-servers)" in command.fails(4, "form", valkey, redis)
        command.ok("form", valkey)
        assert "(incompatible-servers)" in command.fails(4, "add-node", redis, "-c", valkey)
    finally:
        servers.close()


@pytest.mark.thorough
def test_a_replica_gets_no_primary_whose_rdb_it_cannot_read(tmp_path, program):
    with open_rig("process", tmp_path / "state") as rig:
        rig.ok("--nodes", 3, "--replicas", 2, "--server", program.install("valkey-8.1"))
        program.install("valkey-9.0")
        assert "its new primary" in rig.error(4, "older-server", "scale", "--nodes", 4, "--replicas", 1)
        assert rig.json("status")["unfinished"] is None
