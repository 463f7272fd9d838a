"""A pruned Docker network, and an address that the machine has lost. The namespaces have no default route."""

import json
import re
import shlex
import sys
from contextlib import contextmanager
from dataclasses import replace

import pytest

from tests.support.commands.rigs import every_mode, open_rig
from tests.support.commands.shell import run_line
from tests.support.engine.containers import remove_container_rig
from tests.support.engine.isolated_engine import NetnsCommand, isolated_engine, netns_prefix
from tests.support.network.namespaces import isolated_network, run_in_netns
from valkey_bootstrap.planning.addressing import ALL_INTERFACES

pytestmark = [pytest.mark.servers, pytest.mark.root, pytest.mark.xdist_group("changed-networks")]

WIFI = "192.0.2.5"
PAIR = ("--nodes", 2, "--replicas", 1)


@pytest.fixture(scope="module")
def own_engine(engine):
    with isolated_engine(engine) as own:
        yield own


@pytest.fixture
def isolated_containers(own_engine, tmp_path, mode):
    rig = own_engine.containers(tmp_path / "state")
    yield rig.in_mode(mode)
    remove_container_rig(rig)


@pytest.fixture
def isolated_processes(tmp_path, mode):
    with isolated_network("") as pid, open_rig("process", tmp_path / "state", mode=mode) as rig:
        yield replace(rig, command=NetnsCommand(rig.command.root, rig.command.environment, pid))


def shell(rig, line):
    command = rig.command
    done = run_line(line, env=command.env(), cwd=command.root.parent, inside=netns_prefix(command.pid))
    assert done.returncode == 0, done.stdout
    return done.stdout.strip()


def paste(rig, text):
    for line in re.findall(r"`(?:sudo )?([^`]*)`", text):
        shell(rig, line)


@contextmanager
def dialing_only_loopback(rig):
    """Yield the rig in a new namespace, whose counters include no retransmissions of earlier connections."""
    with isolated_network("") as pid:
        yield replace(rig, command=replace(rig.command, pid=pid))
        names, values, *_ = run_in_netns(pid, "cat", "/proc/net/snmp").splitlines()
        assert values.split()[names.split().index("OutNoRoutes")] == "0"


def diagnose(rig):
    done = rig("doctor", "--json")
    assert done.returncode == 7, done.stderr
    return json.loads(done.stdout)


def create_with_key(rig, *flags):
    rig.ok(*PAIR, *flags)
    rig.ok("cli", "SET", "order", "paid")


def assert_works(rig):
    rig.ok("wait")
    assert rig.ok("cli", "GET", "order").strip() == "paid"


@pytest.mark.docker
@pytest.mark.slow
@pytest.mark.sampled("cluster")
@every_mode
def test_a_pruned_network_is_not_dialed_and_its_successor_is_named(isolated_containers):
    rig = isolated_containers
    create_with_key(rig)
    subnet = shell(rig, f"docker network inspect {rig.network_name} -f '{{{{(index .IPAM.Config 0).Subnet}}}}'")
    address = rig.nodes()[0]["addresses"]["announced"]
    rig.ok("stop")
    shell(rig, "docker system prune --force")

    with dialing_only_loopback(rig) as watched:
        assert f"the Docker network {rig.network_name} was removed" in watched.ok("status")
        diagnosis = diagnose(watched)
        assert {finding["cause"] for finding in diagnosis["findings"]} == {"network-missing", "server-missing"}
        assert "keys" not in str(diagnosis["steps"]), "the volumes still have them"
        for command in (("cli", "PING"), ("call", "PING"), ("wait", "--timeout", 1), ("restart",)):
            assert watched(*command).returncode != 0
        watched.ok("stop", address)

    shell(rig, f"docker network create --subnet {subnet.partition('/')[0]}/27 webshop")
    image = rig.spec()["image"]
    shell(rig, f"docker run --detach --rm --network webshop --entrypoint valkey-server {image} --save ''")
    assert "`docker network rm webshop`" in diagnose(rig)["steps"][0]["text"]
    for command in (("create", "--dry-run", "--survey"), ("create",), ("start",)):
        error = rig.error(4, "subnet-taken", *command)
        assert "the network webshop has taken" in error
    paste(rig, error)
    assert_works(rig)


@pytest.mark.docker
def test_a_command_that_recreates_the_network_reaches_its_nodes(isolated_containers):
    rig = isolated_containers.in_mode("standalone")
    rig.ok("--nodes", 1)
    rig.ok("stop")
    shell(rig, "docker system prune --force")
    assert rig.json("start", "--node", 0)["health"] == "ok"


@pytest.mark.docker
def test_the_reset_of_a_handle_recreates_the_network(isolated_containers):
    rig = isolated_containers
    script = f"""
import subprocess
from valkey_bootstrap import blocking
with blocking.cluster(**{rig.spec(mode="standalone")!r}) as server:
    server.stop()
    subprocess.run(["docker", "system", "prune", "--force"], check=True)
    server.reset()
    print("healthy:", server.status().healthy)
"""
    assert "healthy: True" in shell(rig, shlex.join([sys.executable, "-c", script]))


def check_lost_address(rig, flags, exit_code, code):
    shell(rig, f"ip address replace {WIFI}/32 dev lo")
    create_with_key(rig, *flags, "--insecure")
    running = rig.listed()["running"]
    shell(rig, f"ip address delete {WIFI}/32 dev lo")

    status = rig.json("status")
    assert (status["health"], status["serving"]) == ("not ok", False)
    assert f"ip address add {WIFI}" in status["doubts"][0]["text"]
    assert f"ip address add {WIFI}" in rig.fails(6, "wait", "--timeout", 3)
    for command in (("start",), ("create",), ("restart",), ("restart", "--node", 0)):
        assert WIFI in rig.error(exit_code, code, *command)
    assert rig("set", "tcp-backlog=100").returncode != 0
    assert rig.listed()["running"] == running
    (finding,) = diagnose(rig)["findings"]
    assert finding["cause"] == "server-no-address"
    assert "start" not in finding["repair"]
    paste(rig, finding["repair"])
    assert_works(rig)

    shell(rig, f"ip address delete {WIFI}/32 dev lo")
    assert WIFI in rig.stderr("stop")
    with dialing_only_loopback(rig) as watched:
        assert WIFI in watched.ok("status")
        assert len(diagnose(watched)["steps"]) == 2
    paste(rig, rig.error(exit_code, code, "start"))
    assert_works(rig)


@pytest.mark.slow
@pytest.mark.sampled("cluster-wifi", "standalone-all")
@pytest.mark.parametrize("bind", [WIFI, ALL_INTERFACES], ids=["wifi", "all"])
@every_mode
def test_a_lost_address_of_processes_is_named_and_stops_no_server(isolated_processes, bind):
    check_lost_address(isolated_processes, ("--bind", bind, "--announce-host", WIFI), 5, "server-no-address")


@pytest.mark.docker
@pytest.mark.slow
@pytest.mark.sampled("standalone")
@every_mode
def test_a_lost_exposed_address_is_named_and_stops_no_server(isolated_containers):
    check_lost_address(isolated_containers, ("--expose", WIFI), 3, "bad-publish")


@pytest.mark.sampled("cluster", "sentinel")
@every_mode
def test_processes_serve_and_can_be_saved_without_their_bind_address(isolated_processes, tmp_path):
    rig = isolated_processes
    shell(rig, f"ip address add {WIFI}/32 dev lo")
    create_with_key(rig, "--bind", WIFI, "--insecure")
    shell(rig, f"ip address delete {WIFI}/32 dev lo")
    for command in (("start",), ("create",), ("wait",), ("run", "--name", rig.name, "--", "true")):
        done = rig(*command)
        assert done.returncode == 0, done.stderr
        assert (done.stdout + done.stderr).count(f"this machine no longer has the bind address {WIFI}") == 1
    assert any(WIFI in warning for warning in rig.json("status", "--exit-code")["warnings"])
    levels = {finding["cause"]: finding["level"] for finding in rig.json("doctor")["findings"]}
    assert levels["server-no-address"] == "warning"
    rig.error(5, "server-no-address", "restart")
    if rig.mode == "cluster":
        rig.error(5, "server-no-address", "add-node")
        rig.error(5, "server-no-address", "scale", "--nodes", 4)
    if rig.mode == "sentinel":
        rig.error(5, "server-no-address", "set", "--generate-password")
        assert rig.json("status")["login"] is None
    assert_works(rig)

    rig.ok("save", tmp_path / "backup")
    rig.ok("call", "--node", 0, "CONFIG", "SET", "min-replicas-to-write", 9)
    first, *others = diagnose(rig)["steps"]
    assert "ip address add" in first["text"], "the other repairs may restart a server"
    assert others
    rig.ok("stop", "--node", 1)
    for command in (("start",), ("heal",), ("reset", rig.name)):
        assert "which this machine no longer has" in rig.error(5, "server-no-address", *command)
    rig.ok("delete")
    rig.ok(*PAIR, "--from", tmp_path / "backup")
    assert_works(rig)


def test_retiring_a_password_needs_the_address_only_if_there_is_an_old_one(isolated_processes):
    rig = isolated_processes.in_mode("sentinel")
    add, delete = (f"ip address {verb} {WIFI}/32 dev lo" for verb in ("add", "delete"))
    shell(rig, add)
    create_with_key(rig, "--bind", WIFI, "--generate-password")
    shell(rig, delete)
    assert "has no old password" in rig.stderr("set", "--retire-old")

    shell(rig, add)
    rig.ok("set", "--generate-password")
    users = rig.ok("call", "ACL", "LIST")
    shell(rig, delete)
    rig.error(5, "server-no-address", "set", "--retire-old")
    assert rig.ok("call", "ACL", "LIST") == users
    assert_works(rig)


def test_an_announced_address_that_the_machine_never_had_is_not_lost(isolated_processes):
    isolated_processes.ok("--nodes", 1, "--bind", ALL_INTERFACES, "--announce-host", WIFI, "--insecure")
    assert isolated_processes.json("status")["health"] == "ok"
