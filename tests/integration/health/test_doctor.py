"""The doctor on local processes: each cause is set up on real servers, and has to be named with its node."""

from __future__ import annotations

import contextlib
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis

from tests.support.commands.real import Command, kill_servers
from tests.support.commands.timing import FAILOVER_TIMEOUT, FORGET_TIMEOUT
from tests.support.doctor_case import DoctorCase
from tests.support.engine.isolated_engine import NetnsCommand, netns_prefix
from tests.support.external_servers import ExternalServer, ExternalServers
from tests.support.network.free_ports import free_block
from tests.support.network.namespaces import isolated_network, run_in_netns
from tests.support.prerequisites import find_server, require_root
from tests.support.raw_client import ask, nodes_known_to, setting
from tests.support.waiting import until

pytestmark = pytest.mark.servers

CREATE = ("--nodes", 6, "--replicas", 1, "--base-port", "auto")


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[ExternalServers]:
    """External servers."""
    pool = ExternalServers(tmp_path / "servers")
    yield pool
    pool.close()


def ports(command: Command) -> list[int]:
    (record,) = command.json("list")["clusters"]
    return [int(node["addresses"]["host"].rpartition(":")[2]) for node in record["nodes"]]


@pytest.fixture
def ours(command: Command) -> DoctorCase:
    """A healthy cluster that this tool created."""
    command.ok(*CREATE)
    return DoctorCase(command, ports=ports(command))


def formed(command: Command, servers: ExternalServers, count: int = 3, replicas: int = 0, *settings: str) -> DoctorCase:
    """A healthy cluster of external servers."""
    started = [servers.start(*settings) for _ in range(count)]
    where = [server.address for server in started]
    command.ok("form", *where, "--replicas", replicas)
    return DoctorCase(command, *where, ports=[server.port for server in started])


@pytest.mark.sampled("valkey-9.1", "redis-7.0")
@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
def test_a_healthy_cluster_has_no_findings(command: Command, version: str) -> None:
    command.ok(*CREATE, "--server", find_server(version))
    case = DoctorCase(command, ports=ports(command))
    assert case.found() == {}
    assert case.found("--quick") == {}
    assert case.printed() == 'Cluster "valkey" is healthy: 6 nodes\n'
    assert case.printed("--client", "ioredis").startswith("Clients on this machine need no address map")


@pytest.mark.thorough
@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
def test_no_false_findings_for_clusters_that_valkey_cli_formed(
    command: Command, servers: ExternalServers, valkey_cli: str, version: str
) -> None:
    started = [servers.start(binary=find_server(version)) for _ in range(6)]
    where = [server.address for server in started]
    subprocess.run([valkey_cli, "--cluster", "create", *where, "--cluster-replicas", "1", "--cluster-yes"],
                   check=True, capture_output=True)  # fmt: skip
    until(lambda: "cluster_state is fail" not in command("status", where[0]).stdout)
    assert DoctorCase(command, where[0], ports=[]).errors() == set(), "replicas are new, and no client is refused"
    command.ok("wait", where[0], "--nodes", 6)
    # A healthy cluster may have replicas that are still syncing.
    until(lambda: DoctorCase(command, where[0], ports=[]).found() == {})


@pytest.mark.core
def test_a_server_that_was_killed(ours: DoctorCase) -> None:
    ours.command.server("valkey4").kill()
    ours.assert_finding_and_repair("server-stopped", "a stopped server", alone=True, wait=True)


def test_a_server_that_is_frozen(ours: DoctorCase) -> None:
    ours.command.server("valkey3").suspend()
    ours.assert_finding_and_repair("server-paused", "a frozen server")
    until(lambda: ours.errors() == set())


@pytest.mark.thorough
def test_two_simultaneous_causes_are_both_named(ours: DoctorCase) -> None:
    ours.command.server("valkey3").suspend()
    ask(ours.ports[1], "CONFIG", "SET", "requirepass", "other")
    errors = ours.errors()
    assert {("valkey3", "server-paused"), ("valkey1", "password-differs")} <= errors
    ours.command.server("valkey3").resume()


def test_one_node_has_a_password(ours: DoctorCase) -> None:
    ask(ours.ports[1], "CONFIG", "SET", "requirepass", "other")
    ours.assert_finding_and_repair("password-differs", "the password is missing or different on one node", alone=True)


def test_a_replica_that_cannot_authenticate(command: Command) -> None:
    Command(command.root, {"VALKEY_BOOTSTRAP_PASSWORD": "secret"}).ok(*CREATE)
    case = DoctorCase(command, ports=ports(command))
    ask(case.ports[4], "CONFIG", "SET", "masterauth", "wrong", password="secret")
    ask(case.ports[4], "CLIENT", "KILL", "TYPE", "master", password="secret")
    until(lambda: case.errors() == {("valkey4", "replica-login")})
    assert not re.search(r"\bsecret\b", case.printed())
    case.assert_finding_and_repair("replica-login", "a replica cannot log in to its primary")


@pytest.mark.thorough
def test_an_external_replica_that_cannot_authenticate(command: Command, servers: ExternalServers) -> None:
    """Its log cannot be read, so the doctor compares its credentials with the users of its primary."""
    case = formed(command, servers, 2, 1)
    primary, replica = case.ports
    ask(primary, "ACL", "SETUSER", "copy", "on", ">right", "+@all")
    ask(replica, "CONFIG", "SET", "masteruser", "copy", "masterauth", "wrong")
    ask(primary, "CLIENT", "KILL", "TYPE", "replica")
    until(lambda: case.errors() == {(case.where[1], "replica-login")})
    ask(replica, "CONFIG", "SET", "masterauth", "right")
    until(lambda: case.errors() == set())


def test_a_replica_that_may_not_replicate(command: Command, servers: ExternalServers) -> None:
    case = formed(command, servers, 2, 1)
    ask(case.ports[0], "ACL", "SETUSER", "default", "-psync")
    ask(case.ports[0], "CLIENT", "KILL", "TYPE", "replica")
    case.assert_finding_and_repair("replica-forbidden", "a user may not replicate", alone=True, wait=True)


def test_a_copied_nodes_conf(command: Command, servers: ExternalServers) -> None:
    case = formed(command, servers)
    original = servers.started[2]
    copy = servers.start()
    copy.end()
    shutil.copy(original.directory / "nodes.conf", copy.directory / "nodes.conf")
    copy.restart()
    assert copy.await_start()
    both = DoctorCase(command, *case.where, copy.address, ports=[*case.ports, copy.port])
    both.assert_finding_and_repair("same-node-id", "two nodes with one id")


def test_a_node_of_another_cluster(ours: DoctorCase, servers: ExternalServers) -> None:
    foreign = servers.start()
    ask(foreign.port, "CLUSTER", "MEET", "127.0.0.1", ours.ports[0])
    until(lambda: all(len(nodes_known_to(port)) == 7 for port in ours.ports))
    both = DoctorCase(ours.command, ports=[*ours.ports, foreign.port])
    both.assert_finding_and_repair("foreign-node", "a node of another cluster has joined", alone=True)


def test_a_lost_node_that_is_remembered(ours: DoctorCase, servers: ExternalServers) -> None:
    foreign = servers.start()
    ask(foreign.port, "CLUSTER", "MEET", "127.0.0.1", ours.ports[0])
    until(lambda: all(len(nodes_known_to(port)) == 7 for port in ours.ports))
    foreign_id = ask(foreign.port, "CLUSTER", "MYID")
    until(lambda: all(foreign_id in nodes_known_to(port) for port in ours.ports))
    foreign.end()
    # The doctor already finds it while it is only suspected, and then quotes another flag.
    until(lambda: all("fail" in nodes_known_to(port)[foreign_id].flags for port in ours.ports))
    both = DoctorCase(ours.command, ports=[*ours.ports, foreign.port])
    both.assert_finding_and_repair("lost-node", "a node that is gone is remembered", alone=True, wait=True)


def test_another_node_timeout(ours: DoctorCase) -> None:
    ask(ours.ports[2], "CONFIG", "SET", "cluster-node-timeout", 12345)
    assert set(ours.found()) == {("valkey2", "node-timeout")}
    ours.assert_finding_and_repair("node-timeout", "different node timeouts")


def test_a_handshake_that_does_not_end(ours: DoctorCase) -> None:
    with socket.socket() as bound:
        # A port of the cluster's own servers would be another finding.
        bound.bind(("127.0.0.1", free_block(1) + 10000))
        shut = bound.getsockname()[1] - 10000
        ask(ours.ports[5], "CONFIG", "SET", "cluster-node-timeout", 15000)
        ask(ours.ports[5], "CLUSTER", "MEET", "127.0.0.1", shut, shut + 10000)
        DoctorCase(ours.command, ports=[*ours.ports, shut]).assert_finding_and_repair(
            "handshake", "a handshake does not end", alone=True
        )


def test_servers_that_never_met(command: Command, servers: ExternalServers) -> None:
    where = [servers.start().address for _ in range(3)]
    case = DoctorCase(command, *where, ports=[server.port for server in servers.started])
    case.assert_finding_and_repair("not-formed", "new servers that form no cluster yet", alone=True)


def test_slots_without_a_primary(ours: DoctorCase) -> None:
    for port in ours.ports:
        ask(port, "CLUSTER", "DELSLOTS", 100)
    ours.assert_finding_and_repair("slots-uncovered", "slots without a primary", wait=True)


@pytest.mark.thorough
def test_a_slot_that_only_its_owner_has_given_up(ours: DoctorCase) -> None:
    """The other nodes still show it as the owner's, and refuse to take it."""
    ask(ours.ports[1], "CLUSTER", "DELSLOTS", 6000)
    until(lambda: ours.errors() == {(None, "slots-uncovered")})
    ours.assert_repair_works("slots-uncovered")
    until(lambda: ours.errors() == set())


def test_a_primary_that_was_forgotten(command: Command) -> None:
    """It returns by itself when the servers accept it again: here after 15 seconds, usually after 60."""
    command.ok(*CREATE, "--set", "cluster-blacklist-ttl=15", "--set", f"cluster-node-timeout={FORGET_TIMEOUT}")
    ours = DoctorCase(command, ports=ports(command))
    ask(ours.ports[0], "CLUSTER", "FORGET", ask(ours.ports[1], "CLUSTER", "MYID"))
    ours.assert_finding_and_repair("unknown", "nodes do not know a node", alone=True)
    assert ours.errors() == set()


@pytest.mark.thorough
def test_a_primary_that_the_given_node_has_forgotten(command: Command, servers: ExternalServers) -> None:
    """The doctor must query all nodes, not only those that this one knows. Otherwise slots would seem unassigned."""
    case = formed(command, servers, 6, 1, "cluster-node-timeout", str(FORGET_TIMEOUT))
    roles = {port: ask(port, "ROLE")[0] for port in case.ports}
    first, second, *_ = [port for port in case.ports if roles[port] == "master"]
    forgotten = ask(second, "CLUSTER", "MYID")
    ask(first, "CLUSTER", "FORGET", forgotten)
    until(lambda: forgotten not in str(ask(first, "CLUSTER", "NODES")))
    known = DoctorCase(command, f"127.0.0.1:{first}", ports=case.ports)
    assert known.errors() == {(f"127.0.0.1:{second}", "unknown")}
    assert f"127.0.0.1:{second}" in known.printed()


def test_replicas_that_may_not_be_promoted(ours: DoctorCase) -> None:
    for port in ours.ports:
        ask(port, "CONFIG", "SET", "cluster-replica-no-failover", "yes")
    assert set(ours.found()) == {(None, "no-failover")}
    ours.assert_finding_and_repair("no-failover", "replicas may not take over")


def delete_directories(case: DoctorCase, *nodes: str) -> None:
    """Delete the directories of running servers. A cluster change then makes them exit, so let it settle first."""
    directories = [case.command.root / "valkey" / node for node in nodes]
    until(lambda: all(time.time() - (directory / "nodes.conf").stat().st_mtime > 3 for directory in directories))
    for directory in directories:
        shutil.rmtree(directory)


def test_a_server_whose_directory_was_deleted(ours: DoctorCase) -> None:
    delete_directories(ours, "valkey4")
    assert "the files of valkey4 were deleted" in ours.command.fails(4, "start", "valkey")
    ours.assert_finding_and_repair("folder-deleted", "the folder of a running server was deleted")
    until(lambda: ours.found() == {})


def test_the_keys_of_servers_without_directories_can_be_saved(ours: DoctorCase, tmp_path: Path) -> None:
    """Any command that changes the cluster would make all servers exit."""
    ours.command.ok("call", "SET", "order:1", "paid")
    delete_directories(ours, *(f"valkey{index}" for index in range(6)))
    repairs = {node: each["repair"] for (node, cause), each in ours.found().items() if cause == "folder-deleted"}
    assert [node for node, repair in repairs.items() if "`" in repair] == ["valkey0", "valkey1", "valkey2"]
    assert repairs["valkey1"].endswith("`valkey-bootstrap save valkey valkey-rescued`")
    assert ours.command.json("save", "valkey", tmp_path / "valkey-rescued")["keys"] == 1
    assert ours.errors() == {(f"valkey{index}", "folder-deleted") for index in range(3)}


def test_a_bus_port_that_no_server_has(ours: DoctorCase) -> None:
    ask(ours.ports[2], "CONFIG", "SET", "cluster-announce-bus-port", 29999)
    until(lambda: "@29999" in ask(ours.ports[0], "CLUSTER", "NODES"))
    assert ours.errors() == {("valkey2", "announced-port-differs")}
    ours.assert_repair_works("announced-port-differs")


def test_an_address_that_is_not_its_own(ours: DoctorCase) -> None:
    ask(ours.ports[2], "CONFIG", "SET", "cluster-announce-ip", "127.0.0.9")
    until(lambda: "127.0.0.9" in ask(ours.ports[0], "CLUSTER", "NODES"))
    ours.assert_finding_and_repair("announced-address-differs", "a server announces another address than its own")
    until(lambda: ours.found() == {})


def test_slots_of_a_primary_that_is_down(command: Command, servers: ExternalServers) -> None:
    """Two primaries have no automatic failover."""
    case = formed(command, servers, 4, 1, "cluster-node-timeout", str(FAILOVER_TIMEOUT))
    dead = next(server for server in servers.started if ask(server.port, "ROLE")[0] == "master")
    dead.end()
    until(lambda: case.errors() == {(dead.address, "silent"), (None, "slots-down")})
    case.assert_finding_and_repair("slots-down", "slots of a primary that does not answer")


def test_slots_claimed_twice(command: Command, servers: ExternalServers) -> None:
    first, second = servers.start(), servers.start()
    ask(first.port, "CLUSTER", "ADDSLOTSRANGE", 0, 9000)
    ask(second.port, "CLUSTER", "ADDSLOTSRANGE", 8000, 16383)
    case = DoctorCase(command, first.address, second.address, ports=[first.port, second.port])
    case.assert_finding_and_repair("slots-twice", "slots claimed twice")


def test_a_half_moved_slot(ours: DoctorCase) -> None:
    ask(ours.ports[0], "CLUSTER", "SETSLOT", 100, "MIGRATING", ask(ours.ports[1], "CLUSTER", "MYID"))
    ours.assert_finding_and_repair("open-slots", "a slot is half moved", alone=True)


def test_the_epoch_trap(command: Command, servers: ExternalServers) -> None:
    """A node that knows a replica with a higher epoch than its primary's shows the replica as a primary for ever."""
    case = formed(command, servers, 6, 1)
    known = nodes_known_to(case.ports[0])
    primary = next(key for key, line in known.items() if "myself" in line.flags)
    replica = next(line for line in known.values() if line.primary == primary)
    holder = servers.started[2]
    holder.end()
    remembered = holder.directory / "nodes.conf"
    lines = [line.split() for line in remembered.read_text().splitlines()]
    for words in lines:
        if words[0] == replica.id:
            words[2], words[3], words[6] = "master", "-", "25"
    remembered.write_text("".join(f"{' '.join(words)}\n" for words in lines))
    holder.restart()
    assert holder.await_start()
    where = f"127.0.0.1:{replica.port}"
    until(lambda: case.errors("--quick") == {(where, "epoch-trap")})
    case.assert_finding_and_repair("epoch-trap", "a replica that others show as a primary without slots", alone=True)
    until(lambda: case.errors() == set())


def test_an_address_that_it_does_not_listen_on(command: Command, servers: ExternalServers) -> None:
    case = formed(command, servers)
    ask(case.ports[1], "CONFIG", "SET", "cluster-announce-ip", "127.0.0.2")
    until(lambda: "127.0.0.2:" in ask(case.ports[0], "CLUSTER", "NODES"))
    case.assert_finding_and_repair("not-bound", "a server does not listen on the address that it announces")


def test_no_name_where_clients_are_sent_to_names(ours: DoctorCase) -> None:
    for port in ours.ports:
        name = "" if port == ours.ports[2] else "127.0.0.1"
        ask(port, "CONFIG", "SET", "cluster-announce-hostname", name, "cluster-preferred-endpoint-type", "hostname")
    for port in ours.ports:
        until(lambda port=port: ask(port, "CLUSTER", "NODES").count(",127.0.0.1") == len(ours.ports) - 1)
    status = ours.command.json("status")
    assert (status["health"], status["serving"]) == ("not ok", False)
    ours.assert_finding_and_repair("no-hostname", "a node announces no host name", alone=True)


def test_a_replica_on_the_machine_of_its_primary(command: Command, servers: ExternalServers) -> None:
    hosts = ["127.0.0.1", "127.0.0.2"] * 3
    for host in hosts:
        # The tests connect to the first address.
        servers.start("bind", "127.0.0.1 127.0.0.2", "cluster-announce-ip", host)
    where = [f"{host}:{server.port}" for host, server in zip(hosts, servers.started, strict=True)]
    command.ok("form", *where, "--replicas", 1)
    case = DoctorCase(command, *where, ports=[server.port for server in servers.started])
    two_hosts = (None, "single-point-of-failure")
    assert set(case.found()) == {two_hosts}
    known = sorted(nodes_known_to(case.ports[0]).values(), key=lambda line: line.port)
    host_of = dict(zip(case.ports, hosts, strict=True))
    replica = next(line for line in known if line.primary != "-")
    beside = next(line for line in known if line.primary == "-" and host_of[line.port] == host_of[replica.port])
    ask(replica.port, "CLUSTER", "REPLICATE", beside.id)
    former = next(line for line in known if line.id == replica.primary)
    guilty, left = (f"{host_of[port]}:{port}" for port in (replica.port, former.port))
    until(lambda: set(case.found()) == {(guilty, "shares-host"), (left, "redundancy"), two_hosts})
    assert case.errors() == set()
    case.assert_finding_and_repair("shares-host", "a replica is on its primary's machine")


def test_a_zone_with_most_primaries(command: Command, servers: ExternalServers) -> None:
    started = [servers.start("availability-zone", zone) for zone in "abcabc"]
    command.ok("form", *(server.address for server in started))
    case = DoctorCase(command, started[0].address, ports=[server.port for server in started])
    command.ok("failover", started[3].address)
    case.assert_finding_and_repair("single-point-of-failure", "a failover put most primaries in one zone", wait=True)


def test_a_refused_command_is_reported(ours: DoctorCase) -> None:
    ask(ours.ports[2], "ACL", "SETUSER", "default", "-cluster|links")
    printed = ours.printed()
    assert "not checked: `CLUSTER LINKS`, which valkey2 rejected: NOPERM" in printed
    assert "is healthy" in printed


@pytest.mark.thorough
@pytest.mark.root
def test_links_that_go_one_way_only(tmp_path: Path) -> None:
    with isolated_network("") as pid:
        command = NetnsCommand(tmp_path / "state", pid=pid)
        try:
            command.ok(*CREATE[:4], "--base-port", 7000)
            assert DoctorCase(command, ports=[]).found() == {}
            run_in_netns(pid, "iptables", "-I", "INPUT", "-p", "tcp", "--dport", "17002", "-j", "REJECT",
                   "--reject-with", "tcp-reset")  # fmt: skip
            case = DoctorCase(command, ports=[])
            until(lambda: ("valkey2", "bus-port-blocked") in case.errors())

            def seen() -> list[str]:
                evidence: list[str] = case.found()["valkey2", "bus-port-blocked"]["evidence"]
                return evidence

            one_way = "valkey2 is connected to the bus port of valkey0, but valkey0 has no connection back to valkey2"
            until(lambda: one_way in seen())
        finally:
            kill_servers(command)


@pytest.mark.root
def test_a_node_that_was_told_to_meet_itself(tmp_path: Path) -> None:
    here = "10.9.9.1"
    with isolated_network(f"ip address add {here}/32 dev lo") as pid, contextlib.ExitStack() as started:
        where = [f"{here}:{port}" for port in (7000, 7001, 7002)]
        for port in (7000, 7001, 7002):
            (directory := tmp_path / str(port)).mkdir()
            words = (
                "--port",
                str(port),
                "--bind",
                here,
                "127.0.0.1",
                "--dir",
                str(directory),
                "--cluster-enabled",
                "yes",
            )
            argv = [*netns_prefix(pid), find_server("valkey-9.1"), *words, "--protected-mode", "no", "--save", ""]
            server = started.enter_context(subprocess.Popen(argv, stdout=subprocess.DEVNULL))
            started.callback(server.kill)
        command = NetnsCommand(tmp_path / "state", pid=pid)
        started.callback(kill_servers, command)
        command.ok("form", *where, "--replicas", 0, "--wait")
        case = DoctorCase(command, *where, ports=[])
        command.ok("call", "--node", where[0], "CLUSTER", "MEET", "127.0.0.1", 7000)
        (finding,) = until(lambda: case.found("--quick")).values()
        assert (finding["node"], finding["cause"]) == (where[0], "met-itself")
        assert f"sends clients for {where[0]} to 127.0.0.1:7000 instead of {where[0]}" in command.ok("status", where[0])
        case.assert_finding_and_repair("met-itself", "a node was told to meet itself at 127.0.0.1")
        until(lambda: not case.found("--quick"))
        command.ok("call", "--node", where[1], "CONFIG", "SET", "cluster-announce-ip", "10.9.9.77")
        until(lambda: case.errors() == {(where[1], "announced-address-differs")})
        case.assert_repair_works("announced-address-differs")
        until(lambda: not case.errors())


def test_the_client_limit_is_reached(ours: DoctorCase) -> None:
    ask(ours.ports[5], "CONFIG", "SET", "maxclients", 1)
    held = []
    try:
        for _ in range(3):
            held.append(socket.create_connection(("127.0.0.1", ours.ports[5])))
            held[-1].sendall(b"PING\r\n")
            held[-1].recv(100)
        ours.assert_finding_and_repair("maxclients", "maxclients is reached", alone=True)
    finally:
        for each in held:
            each.close()


def test_a_user_without_the_commands(ours: DoctorCase) -> None:
    ask(ours.ports[2], "ACL", "SETUSER", "default", "-cluster")
    ours.assert_finding_and_repair("acl-forbidden", "an ACL user lacks commands", alone=True)


def test_a_replica_that_is_older_than_its_primary(command: Command, servers: ExternalServers) -> None:
    new = [servers.start() for _ in range(3)]
    old = [servers.start(binary=find_server("valkey-8.1")) for _ in range(3)]
    where = [server.address for server in (*new, *old)]
    command("form", *where, "--replicas", "1", "--timeout", "10")
    case = DoctorCase(command, *where, ports=[server.port for server in (*new, *old)])
    findings = case.found()
    assert {cause for _, cause in findings} >= {"mixed-versions", "replica-older"}
    case.assert_finding_and_repair("mixed-versions", "nodes have different versions")
    case.assert_finding_and_repair("replica-older", "a replica is older than its primary")


def test_fewer_than_three_primaries(command: Command) -> None:
    command.ok("--nodes", 5, "--replicas", 1, "--base-port", "auto")
    case = DoctorCase(command, ports=ports(command))
    assert {key: each["level"] for key, each in case.found().items()} == {(None, "few-primaries"): "warning"}
    case.assert_finding_and_repair("few-primaries", "fewer than three primaries")


def test_what_an_interrupted_formation_left(ours: DoctorCase) -> None:
    ask(ours.ports[2], "CONFIG", "SET", "cluster-ping-interval", 100)
    assert ours.errors() == set()
    assert set(ours.found()) == {("valkey2", "formation-settings")}
    assert setting(ours.ports[2], "cluster-ping-interval") == "100", "nothing is changed"
    ours.assert_finding_and_repair("formation-settings", "an interrupted formation left its settings")
    assert ours.found() == {}


def test_a_server_without_cluster_mode(command: Command, servers: ExternalServers) -> None:
    case = formed(command, servers)
    plain_server: ExternalServer = servers.start(cluster=False)
    both = DoctorCase(command, *case.where, plain_server.address, ports=[*case.ports, plain_server.port])
    both.assert_finding_and_repair("no-cluster-mode", "a server is not in cluster mode", alone=True)


def test_no_node_responds(command: Command) -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        shut = bound.getsockname()[1]
        assert "connection refused" in command.fails(5, "doctor", f"127.0.0.1:{shut}")


def test_the_doctor_changes_nothing(ours: DoctorCase) -> None:
    def state() -> list[Any]:
        return [(nodes_known_to(port), ask(port, "DBSIZE"), ask(port, "CONFIG", "GET", "*")) for port in ours.ports]

    before = state()
    assert ours.found() == {}
    assert state() == before


@pytest.mark.root
def test_a_nodes_conf_that_cannot_be_saved(tmp_path: Path) -> None:
    require_root()
    small = tmp_path / "small"
    small.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "none", str(small)], check=True)
    command = Command(small / "state")
    try:
        # Once the others declare valkey0 failed, they save their nodes.conf as well, and stop too.
        command.ok("--nodes", 3, "--replicas", 0, "--base-port", "auto", "--set", "cluster-node-timeout=180000")
        case = DoctorCase(command, ports=ports(command))
        # The log begins a new page, whose rest has room for the server's last lines.
        log = next((small / "state/valkey/valkey0").glob("*.log"))
        with log.open("a") as lines:
            lines.write(" " * (-log.stat().st_size % 4096) + "\n")
        with contextlib.suppress(OSError), (small / "filler").open("wb", buffering=0) as filler:
            while True:
                filler.write(b"x" * 4096)
        with contextlib.suppress(redis.ConnectionError):
            # BUMPEPOCH changes only an epoch that is not the highest. The last node has the highest.
            ask(case.ports[0], "CLUSTER", "BUMPEPOCH")
        case.assert_finding_and_repair("server-nodes-conf-unsaved", "nodes.conf cannot be saved", wait=True)
    finally:
        kill_servers(command)
        # A thread of a killed server may still use the directory.
        until(lambda: subprocess.run(["umount", str(small)], check=False, capture_output=True).returncode == 0)
