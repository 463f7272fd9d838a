"""Where local processes listen with `--bind` and a password: the cluster bus, which has none, stays on loopback."""

from pathlib import Path

import psutil
import pytest

from tests.support.prerequisites import find_server
from tests.support.raw_client import ask

pytestmark = pytest.mark.servers

OPENED = ("--bind", "0.0.0.0", "--generate-password")
CLOSED_BUS = ({"0.0.0.0"}, {"127.0.0.1"})
OPEN_BUS = ({"0.0.0.0"}, {"0.0.0.0"})


def bound_hosts(rig):
    """Return the addresses of all data ports, and those of all bus ports."""
    data, bus = set(), set()
    for process in rig.command.processes():
        listening = [each.laddr for each in process.net_connections() if each.status == psutil.CONN_LISTEN]
        lowest = min(address.port for address in listening)
        for address in listening:
            (data if address.port == lowest else bus).add(address.ip)
    return data, bus


@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
def test_only_the_data_ports_are_opened(processes, version):
    """No server promises that `CONFIG SET bind` leaves the bus alone."""
    processes.ok("--nodes", 2, *OPENED, "--server", find_server(version))
    assert bound_hosts(processes) == CLOSED_BUS


def test_every_start_keeps_the_bus_closed(processes):
    processes.ok("--nodes", 2, "--replicas", 1, *OPENED)
    for command in ("add-node", "restart", "kill 0 --promote", "heal", "reset valkey"):
        processes.ok(*command.split())
        assert bound_hosts(processes) == CLOSED_BUS, command
    assert "bind" not in processes.stderr("stop")


@pytest.mark.parametrize("flag", ["--tls", "--insecure"])
def test_a_flag_opens_the_bus_permanently(processes, flag):
    processes.ok("--nodes", 1, *OPENED, flag)
    assert bound_hosts(processes) == OPEN_BUS
    processes.ok("restart")
    assert bound_hosts(processes) == OPEN_BUS


def test_an_existing_cluster_can_be_opened_and_closed(processes):
    processes.ok("--nodes", 1, *OPENED)
    assert "also opens the bus ports" in processes.stderr("create", "--insecure")
    processes.ok("create")
    processes.ok("restart")
    assert bound_hosts(processes) == OPEN_BUS
    processes.ok("--nodes", 1, *OPENED)
    processes.ok("restart")
    assert bound_hosts(processes) == CLOSED_BUS


def test_a_first_password_closes_the_bus_at_the_next_start(processes):
    processes.ok("--nodes", 1, "--bind", "0.0.0.0", "--insecure")
    assert "stay open until" in processes.stderr("set", "--generate-password")
    processes.ok("restart")
    assert bound_hosts(processes) == CLOSED_BUS


def test_a_start_that_was_killed_before_it_opened_the_data_port_can_be_repeated(processes):
    processes.ok("--nodes", 1, *OPENED)
    password = Path(processes.json("status")["login"]["password_file"]).read_text()
    ask(processes.ports()[0], "CONFIG", "SET", "bind", "127.0.0.1", password=password)
    assert "start valkey" in processes.json("status")["unfinished"]
    assert "start valkey" in processes("doctor").stdout
    assert "not opened yet" in processes("wait", "--timeout", 1).stderr
    processes.ok("start")
    assert processes.json("status")["unfinished"] is None
    assert bound_hosts(processes) == CLOSED_BUS


def test_closed_data_ports_are_not_healthy_until_the_next_change(processes):
    processes.ok("--nodes", 1, "--bind", "0.0.0.0", "--generate-password")
    processes.ok("call", "CONFIG", "SET", "bind", "127.0.0.1")
    assert processes("status", "--exit-code").returncode == 7
    assert "the data port is not opened yet" in processes.fails(6, "wait", "--timeout", 1)
    processes.ok("set", "timeout=5")
    processes.ok("status", "--exit-code")


def test_the_bus_of_a_stored_cluster_stays_open_for_its_peers_on_other_machines(processes):
    processes.ok("--nodes", 1, *OPENED)
    processes.ok("stop")
    file = processes.directory / "valkey0/nodes.conf"
    # A multicast address cannot be dialed, so no packet leaves this machine.
    file.write_text(f"{'a' * 40} 224.0.0.1:7000@17000 master - 0 0 9 connected\n{file.read_text()}")
    assert "stays open without a password, for 224.0.0.1:7000" in processes("start", "--timeout", 2).stderr
    assert bound_hosts(processes) == OPEN_BUS


def test_a_foreign_address_is_named_as_the_cause(processes):
    flags = ("--nodes", 2, "--bind", "192.0.2.5", "--generate-password")
    assert "one of this machine's addresses" in processes.error(5, "server-no-address", *flags)
    processes.assert_nothing_left()


def test_without_config_the_error_names_the_way_out(processes, tmp_path):
    (tmp_path / "users.acl").write_text("user default on >secret ~* &* +@all -config|set\n")
    (tmp_path / "password").write_text("secret")
    flags = ("--nodes", 1, "--bind", "0.0.0.0", "--acl-file", tmp_path / "users.acl")
    flags += ("--password-file", tmp_path / "password")
    assert "--insecure" in processes.error(5, "refused", *flags)
    processes.ok(*flags, "--insecure")
