"""External clusters whose announced addresses reach other servers, as behind shifted ports or a tunnel."""

import json
import socket
from contextlib import closing

import pytest
from redis.cluster import ClusterNode

from tests.support.external_servers import ExternalServers
from tests.support.raw_client import ask
from tests.support.waiting import until
from valkey_bootstrap import blocking
from valkey_bootstrap.errors import PortTaken

FAST_GOSSIP = ("cluster-ping-interval", "100")


@pytest.fixture
def servers(tmp_path):
    with closing(ExternalServers(tmp_path / "external")) as servers:
        yield servers


@pytest.fixture
def pair(servers, command):
    """Two primaries. The key `b` is on the first, and `a` is on the second."""
    nodes = [servers.start(*FAST_GOSSIP) for _ in range(2)]
    command.ok("form", *(node.address for node in nodes))
    return nodes


def announce(node, port, observer, setting="cluster-announce-client-port"):
    ask(node.port, "CONFIG", "SET", setting, port)
    until(lambda: f":{port}@{node.port + 10000}" in ask(observer.port, "CLUSTER", "NODES"))


def received_commands(server):
    return {name.removeprefix("cmdstat_") for name in ask(server.port, "INFO", "commandstats")}


@pytest.mark.parametrize("kind", ["node", "node-without-myid", "standalone"])
def test_another_server_is_only_asked_for_its_id(command, servers, pair, kind, tmp_path):
    seed, shifted = pair
    other = servers.start(cluster=kind != "standalone")
    if kind == "node-without-myid":
        ask(other.port, "ACL", "SETUSER", "default", "-cluster|myid")
    announce(shifted, other.port, seed)
    before = received_commands(other)
    ask(seed.port, "SET", "b", 1)
    for line in ("FLUSHALL", "SET a 1"):
        assert f"{other.address} is announced by the cluster, but reaches" in command.fails(
            5, "cli", seed.address, *line.split()
        )
    assert ask(seed.port, "DBSIZE") == 1
    assert command("call", "-c", seed.address, "--primaries", "FLUSHALL").returncode == 5
    assert command("call", "-c", seed.address, "--node", 1, "FLUSHALL").returncode == 5
    assert command("save", seed.address, tmp_path / "backup").returncode == 4
    assert command("create", "--nodes", 1, "--base-port", "auto", "--from", seed.address).returncode == 4
    assert "but reaches" in command.ok("status", seed.address)
    assert "a client would connect there" in command("export", seed.address).stderr
    with pytest.raises(PortTaken, match=f"port {other.port} is held by a server outside the cluster"):
        blocking.attach(seed.address, state_root=str(command.root)).client()
    doctor = command("doctor", seed.address, "--json")
    errors = [finding["cause"] for finding in json.loads(doctor.stdout)["findings"] if finding["level"] == "error"]
    assert (doctor.returncode, errors) == (7, ["leads-elsewhere"])
    assert received_commands(other) - before == {"cluster|myid", "cluster|nodes", "info"}

    for verb in ("cli", "call"):
        assert "PONG" in command.ok(verb, "-c", seed.address, "--node", other.address, "PING")


def test_a_redirection_to_the_announced_address_of_the_seed_is_checked(command, servers, pair):
    seed, peer = pair
    other = servers.start(cluster=False)
    announce(seed, other.port, peer)
    command.fails(5, "cli", seed.address, "--node", peer.address, "SET", "b", 1)
    assert ask(other.port, "DBSIZE") == 0


def test_the_doctor_names_the_port_setting(command, servers, pair):
    seed, shifted = pair
    other = servers.start()
    announce(shifted, other.port, seed, setting="cluster-announce-port")
    assert "CONFIG SET cluster-announce-port 0" in command("doctor", seed.address, shifted.address).stdout


def test_one_node_does_not_answer_for_two(command, pair):
    seed, shifted = pair
    announce(shifted, seed.port, seed)
    assert "announce the same address" in command.fails(5, "cli", seed.address, "FLUSHALL")
    assert command("call", "-c", seed.address, "--primaries", "FLUSHALL").returncode == 5


def test_a_forbidden_command_is_no_mismatch(command, pair):
    seed, peer = pair
    for rule in ("-cluster|myid", "-cluster"):
        ask(peer.port, "ACL", "SETUSER", "default", rule)
        assert command.ok("cli", seed.address, "SET", "a", 1) == "OK\n"


def test_a_handle_accepts_a_node_that_has_joined_again_with_a_new_id(command, servers, pair):
    seed, _ = pair
    replica = servers.start(*FAST_GOSSIP)
    add = ("add-node", "-c", seed.address, replica.address, "--replica-of", seed.address)
    command.ok(*add)
    handle = blocking.attach(seed.address, state_root=str(command.root))
    command.ok("remove-node", replica.address, "--fewer-replicas")
    assert [answer.node for answer in handle.call("PING") if answer.error] == [replica.address]
    command.ok(*add)
    assert [answer.reply for answer in handle.call("PING")] == ["PONG"] * 3


def test_a_client_may_remap_the_addresses_of_external_nodes(command, servers, pair):
    seed, shifted = pair
    other = servers.start(cluster=False)
    announce(shifted, other.port, seed)
    real = {("127.0.0.1", other.port): ("127.0.0.1", shifted.port)}
    handle = blocking.attach(seed.address, state_root=str(command.root))
    seeds = [ClusterNode("127.0.0.1", seed.port)]
    with handle.client(address_remap=lambda address: real.get(address, address), startup_nodes=seeds) as client:
        client.set("a", 1)
    assert (ask(shifted.port, "DBSIZE"), ask(other.port, "DBSIZE")) == (1, 0)


def test_remapping_does_not_skip_the_port_check_of_a_managed_cluster(processes):
    processes.ok("--nodes", 1)
    [port] = processes.ports()
    processes.ok("stop")
    with socket.create_server(("127.0.0.1", port)), pytest.raises(PortTaken):
        blocking.attach(processes.name, **processes.where).client(address_remap=lambda address: address)


@pytest.mark.parametrize(("cluster", "cause"), [(True, "leads-elsewhere"), (False, "no-cluster-mode")])
def test_the_doctor_reports_another_server_at_the_address_of_a_dead_node(command, servers, pair, cluster, cause):
    seed, dead = pair
    other = servers.start(cluster=cluster)
    announce(dead, other.port, seed)
    dead.end()
    ask(seed.port, "CONFIG", "SET", "cluster-node-timeout", 500)
    until(lambda: "fail" in ask(seed.port, "CLUSTER", "NODES"))
    doctor = command("doctor", seed.address, "--json")
    [finding] = [finding for finding in json.loads(doctor.stdout)["findings"] if finding["cause"] == cause]
    assert (doctor.returncode, finding["node"]) == (7, other.address)
    assert "free the port" in finding["repair"]
