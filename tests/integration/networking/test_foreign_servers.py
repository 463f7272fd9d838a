"""Another server that has taken the port of a stopped node is left alone, in every mode and runtime."""

import shutil
import subprocess
import sys

import anyio
import pytest

from tests.support.commands.rigs import every_mode
from tests.support.external_servers import ExternalServer
from tests.support.network.free_ports import free_block
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask, setting
from tests.support.waiting import until, wait_for_exit
from valkey_bootstrap import blocking
from valkey_bootstrap.errors import PortTaken

INSPECTION_COMMANDS = {"cmdstat_ping", "cmdstat_info", "cmdstat_client|setinfo", "cmdstat_config|resetstat"}
"""The commands that the tests themselves use to inspect a server."""


@pytest.fixture
def foreign_at(tmp_path_factory):
    """Starts a server at a port. After the test, it must have got no command from the tool or from a node."""
    started = []

    def start(port, *flags):
        directory = tmp_path_factory.mktemp("foreign")
        argv = [find_server("valkey-9.1"), "--port", str(port), "--bind", "127.0.0.1", "--dir", str(directory)]
        server = ExternalServer(port, directory, [*argv, *flags])
        started.append(server)
        assert server.await_start()
        ask(port, "CONFIG", "RESETSTAT")  # A server runs commands of its own when it starts.
        return server

    yield start
    try:
        for server in started:
            if server.process.poll() is None:
                assert set(ask(server.port, "INFO", "commandstats")) <= INSPECTION_COMMANDS
    finally:
        for server in started:
            server.end()


def in_use_by(server):
    return f"in use by valkey-server (pid {server.process.pid})"


def holder(server):
    return f"held by valkey-server (pid {server.process.pid})"


def test_no_command_mistakes_another_server_for_a_stopped_one(rig, foreign_at, tmp_path):
    # With this audience, the tool reaches containers at their published ports, as it does with Docker Desktop.
    published = ["--announce", "client-address", "--audience", "host"] if rig.runtime == "docker" else []
    rig.ok("--mode", "standalone", "--generate-password", *published)
    [port] = rig.ports()
    rig.ok("stop")
    foreign = foreign_at(port)
    seed = tmp_path / "seed.txt"
    seed.write_text("SET ours 1\n")

    status = rig("status", "--exit-code")
    assert status.returncode == 7
    assert f"{rig.node(0)}: stopped, and {foreign.address} is {in_use_by(foreign)}" in status.stdout
    assert in_use_by(foreign) in rig.error(5, "stopped", "call", "FLUSHALL")
    assert in_use_by(foreign) in rig.error(4, "not-healthy", "save", tmp_path / "backup")
    assert in_use_by(foreign) in rig.error(4, "not-healthy", "load", seed)
    rig.ok("set", "--generate-password")  # it changes only files: the fixture checks what the other server receives
    assert f"{in_use_by(foreign)} (server-port-taken)" in rig("doctor", "--quick").stdout
    assert "free the port" in rig.fails(4, "load", seed)
    for command in (["export", rig.name], ["status", "-o", "url"], ["status", "-o", "env"], ["status", "--quiet"]):
        refused = rig(*command)
        assert (refused.returncode, refused.stdout) == (4, "")
        assert f"{holder(foreign)}; a client would connect there" in refused.stderr
    assert holder(foreign) in rig.error(4, "port-taken", "reset", rig.name)
    rig.error(4, "port-taken", "start")

    foreign.end()
    rig.ok("start")


def test_a_handle_notices_that_its_server_was_replaced(processes, foreign_at):
    with blocking.cluster(**processes.spec(mode="standalone")) as cluster:
        cluster.stop()
        foreign = foreign_at(cluster.endpoints()[0].port)
        [answer] = cluster.call("FLUSHALL")
        assert in_use_by(foreign) in answer.error
        assert cluster.status().stopped == ("valkey0",)


def test_an_attached_handle_makes_no_client_for_another_server(rig, foreign_at):
    rig.ok("--mode", "standalone")
    [port] = rig.ports()
    rig.ok("stop")
    foreign = foreign_at(port)
    cluster = blocking.attach(rig.name, **rig.where)

    async def make_client_on_loop():
        return cluster.async_client()

    with pytest.raises(PortTaken, match="a client would connect there"):
        cluster.client()
    with pytest.raises(PortTaken, match="a client would connect there"):
        anyio.run(make_client_on_loop)

    foreign.end()
    rig.ok("start")
    with cluster.client() as client:
        assert client.ping()


@pytest.mark.parametrize("offset", [0, 10000], ids=["data-port", "bus-port"])
def test_a_refused_reset_changes_nothing(processes, foreign_at, offset):
    processes.ok("--nodes", 3, "--replicas", 0)
    processes.fill()
    port = processes.ports()[0]
    processes.ok("stop")
    foreign = foreign_at(port + offset)
    for flags in ([], ["--dry-run"]):
        assert holder(foreign) in processes.error(4, "port-taken", "reset", "valkey", *flags)
    assert not processes.running()

    foreign.end()
    processes.ok("start")
    assert processes.kept()


@pytest.mark.parametrize(
    "shape",
    [
        pytest.param(["--nodes", 2, "--replicas", 1], id="cluster"),
        pytest.param(["--nodes", 2, "--replicas", 1, "--tls"], id="cluster-tls"),
        pytest.param(["--mode", "standalone", "--replicas", 1], id="standalone"),
    ],
)
def test_no_replica_starts_pointing_at_another_server(processes, foreign_at, shape):
    processes.ok(*shape)
    port = processes.ports()[0]
    processes.ok("stop")
    foreign = foreign_at(port)
    for command in (["start"], ["start", "--node", 1]):
        assert f"{holder(foreign)}; a replica would connect there" in processes.error(4, "port-taken", *command)
        assert not processes.running()
    assert in_use_by(foreign) in processes.nodes()[0]["health"]


def test_no_sentinel_starts_pointing_at_another_server(processes, foreign_at):
    processes.ok("--mode", "sentinel", "--sentinel-port", "auto")
    replica_port = processes.ports()[2]
    processes.ok("stop")
    foreign = foreign_at(replica_port)
    for command in (["start"], ["start", "--node", "valkey-sentinel0"], ["heal"]):
        assert f"{holder(foreign)}; the Sentinels would connect there" in processes.error(4, "port-taken", *command)
        assert not processes.running()

    # The other servers do not connect to a replica.
    processes.ok("start", "--node", 0, "--node", 1)
    assert set(processes.running()) == {"valkey0", "valkey1"}


def test_an_explicit_address_means_the_server_that_responds_there(processes, foreign_at):
    processes.ok("--mode", "standalone", "--replicas", 1)
    primary_port, replica_port = processes.ports()
    processes.ok("stop", "--node", 1)
    assert processes.json("status", f"127.0.0.1:{replica_port}")["name"] == "valkey"

    foreign = foreign_at(replica_port, "--cluster-enabled", "yes", "--cluster-port", str(free_block(1)))
    processes.ok("call", "-c", foreign.address, "CONFIG", "SET", "timeout", 77)
    assert (setting(foreign.port, "timeout"), setting(primary_port, "timeout")) == ("77", "0")
    foreign.end()


def test_a_server_without_its_directory_is_distinguished_from_another_server(processes, foreign_at):
    processes.ok("--mode", "standalone")
    [port] = processes.ports()
    server = processes.command.server("valkey0")
    shutil.rmtree(processes.directory / "valkey0")
    assert "PONG" in processes.ok("call", "PING")
    processes.error(4, "data-loss", "start")

    server.kill()
    wait_for_exit([server])
    foreign = foreign_at(port)
    assert in_use_by(foreign) in processes.error(5, "stopped", "call", "FLUSHALL")


@pytest.mark.root
def test_a_command_in_another_pid_namespace_tells_the_servers_apart(processes, foreign_at):
    def set_key_from_namespace():
        unshare = ["unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-m", "valkey_bootstrap"]
        where = ["--runtime", "process", "--state-root", processes.command.root]
        return subprocess.run([*unshare, "call", *where, "SET", "k", "v"], capture_output=True, timeout=60, check=False)

    processes.ok("--mode", "standalone")
    [port] = processes.ports()
    assert set_key_from_namespace().returncode == 0
    assert ask(port, "GET", "k") == "v"

    processes.ok("stop")
    foreign_at(port)
    assert set_key_from_namespace().returncode == 5


@pytest.mark.sampled("standalone")
@every_mode
def test_a_server_that_was_started_manually_from_a_nodes_directory_is_that_node(processes):
    processes.ok("--nodes", 1)
    [port] = processes.ports()
    processes.fill()
    processes.ok("stop", "--node", 0)
    directory = processes.directory / processes.node(0)
    argv = [find_server("valkey-9.1"), directory / "valkey.conf"]
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL) as server:
        try:
            until(lambda: processes.nodes()[0]["health"] == "ok")
            assert str(ask(port, "DBSIZE")) in processes.ok("call", "DBSIZE")
        finally:
            server.kill()


def test_a_shell_in_a_nodes_directory_does_not_vouch_for_another_server(processes, foreign_at):
    processes.ok("--mode", "standalone")
    [port] = processes.ports()
    processes.ok("stop")
    foreign = foreign_at(port)
    with subprocess.Popen(["/bin/sh"], cwd=processes.directory / processes.node(0), stdin=subprocess.PIPE):
        assert in_use_by(foreign) in processes.ok("status")
