"""What only real servers can show of scaling: keys, users and functions arrive, and removed nodes leave no trace.

What a change decides, returns and refuses is tested in memory.
"""

import ipaddress
import signal
from contextlib import closing
from pathlib import Path

import anyio
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import valkey_bootstrap
from tests.support.clients.libraries import round_trip_command
from tests.support.commands.rigs import (
    assert_knows,
    fields,
    has_keys,
    open_rig,
    port_of,
    replicas,
    roles,
    slots,
    write_keys,
)
from tests.support.engine.containers import cluster_params, run_inside, slots_listed
from tests.support.external_servers import ExternalServers
from tests.support.prerequisites import VERSIONS, find_server
from tests.support.raw_client import ask, nodes_known_to

# A module, since tests that are imported by name would be collected here as well.
from tests.support.tls import TlsCluster, assert_only_tls, main_server, server_with_tls
from tests.support.waiting import wait_for_exit
from valkey_bootstrap.operations.security.certificates import certificate_hosts

pytestmark = pytest.mark.servers

LIBRARY = "#!lua name=twice\nredis.register_function('twice', function(keys, args) return 2 * args[1] end)"
USER = ("app", "on", ">a password", "~app:*", "resetchannels", "&news", "-@all", "+get", "(~log:* +get +append)")


@pytest.fixture(scope="module", params=cluster_params("scaling", processes=VERSIONS))
def shared(request, tmp_path_factory):
    runtime, version, _ = request.param
    with open_rig(runtime, tmp_path_factory.mktemp("scaling") / "state", version) as rig:
        rig.ok("--nodes", 4, "--replicas", 1)
        rig.fill()
        yield rig
        rig.ok("delete")
        rig.assert_nothing_left()


@pytest.fixture
def four(shared):
    """Two primaries with a replica each, and some keys. Each test restores this state."""
    yield shared
    nodes = shared.assert_well()
    assert list(nodes) == [shared.node(index) for index in range(4)]
    assert [slots(node) for node in nodes.values()] == pytest.approx([8192, 8192, 0, 0], abs=5), "but for rounding"
    assert [len(replica_names) for replica_names in replicas(nodes).values()] == [1, 1]
    assert shared.kept()


def phases(events):
    return [title for title in fields(events, "phase.finished", "title") if not title.startswith("Every")]


# Servers before Valkey 9 move one slot at a time, key by key: thousands of slots take seconds.
@pytest.mark.core("process")
@pytest.mark.only("valkey-9.1")
@pytest.mark.slow
def test_a_shard_is_added_with_its_share_and_removed_without_a_trace(four):
    ids, servers = four.ids(), four.running()
    events = four.events("scale", "--nodes", 6)
    started = "Started 2 containers" if four.runtime == "docker" else "Started 2 servers"
    assert {started, "Connected 2 nodes", "Synced 1 replica", "Moved 5461 slots"} <= set(phases(events))
    nodes = four.assert_well()
    assert ids.items() < {name: node["id"] for name, node in nodes.items()}.items()
    assert servers.items() < four.running().items(), "the other servers were not started anew"
    assert [len(replica_names) for replica_names in replicas(nodes).values()] == [1, 1, 1]
    assert sorted(map(slots, nodes.values())) == [0, 0, 0, 5461, 5461, 5462]
    assert four.kept()
    if four.runtime == "docker":
        assert_fixed_addresses(four, nodes)
    assert "Removed 2 nodes" in phases(four.events("scale", "--nodes", 4))
    assert four.running() == servers


def assert_fixed_addresses(containers, nodes):
    """Check that each container has its own fixed address of the network, at which clients in containers reach it."""
    (config,) = containers.engine.api.inspect_network(containers.network_name)["IPAM"]["Config"]
    fixed = {}
    for container in containers.containers():
        mine, node = container.attrs["NetworkSettings"]["Networks"][containers.network_name], nodes[container.name]
        assert mine["IPAddress"] == mine["IPAMConfig"]["IPv4Address"] != config["Gateway"]
        assert ipaddress.ip_address(mine["IPAddress"]) in ipaddress.ip_network(config["Subnet"])
        assert node["addresses"]["announced"] == f"{mine['IPAddress']}:{port_of(node)}"
        fixed[node["id"]] = mine["IPAddress"], port_of(node)
    assert all(slots_listed(port) == fixed for _, port in fixed.values())
    newest = list(nodes)[-1]
    argv = round_trip_command("redis-py", (newest, port_of(nodes[newest])), "inside", 100)
    assert run_inside(containers, argv, network=containers.network_name) == "100\n"


@pytest.mark.sampled("process-valkey-9.1")
@pytest.mark.only("process-valkey-9.1", "process-redis")
def test_a_new_primary_gets_users_and_functions(four):
    first, new = four.node(0), four.node(4)
    four.ok("call", "--primaries", "--", "FUNCTION", "LOAD", LIBRARY)
    four.ok("call", "--", "ACL", "SETUSER", *USER)
    events = four.events("add-node", "--primary")
    assert phases(events) == ["Inspected every node", "Started 1 server", "Connected 1 node", "Moved 5461 slots"]
    assert fields(events, "phase.progressed", "total").count(5461) > 1
    nodes = four.assert_well()
    assert sorted(map(slots, nodes.values())) == [0, 0, 5461, 5461, 5462]
    assert four.kept()
    assert "twice" in str(four.ask(new, "FUNCTION", "LIST"))
    # Redis 7.0 adds `sanitize-payload` to a user that is reset, and changes the order of the commands in a selector.
    users = [str(four.ask(node, "ACL", "GETUSER", "app")).replace(", 'sanitize-payload'", "") for node in (first, new)]
    rules = [sorted(user.replace("'", " ").split()) for user in users]
    assert rules[0] == rules[1]
    assert ask(port_of(nodes[new]), "AUTH", "app", "a password")
    # It has no replica, so its removal needs no `--fewer-replicas`.
    four.ok("remove-node", new)


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.only("process")
def test_replicas_are_added_and_removed(four):
    before = roles(four.by_name())
    four.ok("scale", "--nodes", 6, "--replicas", 2)
    assert [len(replica_names) for replica_names in replicas(four.assert_well()).values()] == [2, 2]
    four.ok("scale", "--nodes", 2, "--replicas", 0)
    assert roles(four.assert_well()).items() < before.items()
    four.ok("scale", "--nodes", 4, "--replicas", 1)


@pytest.mark.only("process-valkey-9.1")
def test_nodes_change_their_roles(four):
    four.ok("scale", "--nodes", 4, "--replicas", 0)
    assert set(roles(four.assert_well()).values()) == {4096}
    assert four.kept()
    four.ok("scale", "--nodes", 4, "--replicas", 1)


@pytest.mark.only("process-valkey-9.1")
def test_a_primary_without_weight_stays_one(four):
    four.ok("rebalance", "--weight", f"{four.node(1)}=0")
    nodes = four.nodes()
    assert [(node["role"], slots(node)) for node in nodes[:2]] == [("primary", 16384), ("primary", 0)]
    assert four.kept()
    four.ok("rebalance")


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.only("process")
def test_slots_are_moved_by_count_and_by_range(four):
    before = four.nodes()
    first = before[0]["slots"][0][0]
    moves = four.json("reshard", "--to", 1, "--slots", f"{first}-{first + 9},{first + 20}")["moves"]
    assert [move["slots"] for move in moves] == [[[first, first + 9], [first + 20, first + 20]]]
    four.ok("reshard", "--to", 1, "--count", 300)
    assert slots(four.nodes()[1]) == slots(before[1]) + 311
    four.ok("reshard", "--to", 0, "--slots", ",".join(f"{low}-{high}" for low, high in before[0]["slots"]))
    assert four.nodes() == before


@pytest.mark.only("process-valkey-9.1")
def test_slots_move_in_jobs_of_a_given_size(four):
    before = len(four.ask(four.node(0), "CLUSTER", "GETSLOTMIGRATIONS"))
    events = four.events("reshard", "--from", 0, "--to", 1, "--count", 90, "--slots-at-once", 40)
    assert len(four.ask(four.node(0), "CLUSTER", "GETSLOTMIGRATIONS")) - before == 3
    done = [event["done"] for event in events if event.get("total") == 90 and event.get("done")]
    assert list(dict.fromkeys(done)) == [40, 80, 90]
    four.ok("reshard", "--from", 1, "--to", 0, "--count", 90)


@pytest.mark.thorough
@pytest.mark.slow
def test_a_primary_that_waits_for_its_replica_migrates_its_last_slot(tmp_path):
    """Valkey 8 then closes the connection that moves the slots, since the primary becomes a replica."""
    with open_rig("process", tmp_path / "state", "valkey-8.1") as rig:
        rig.ok("--nodes", 6, "--replicas", 1)
        rig.fill()
        rig.ok("scale", "--nodes", 4)
        assert [len(replica_names) for replica_names in replicas(rig.assert_well()).values()] == [1, 1]
        assert rig.kept()


@pytest.mark.sampled("process")
def test_added_and_removed_nodes_outlive_a_stop(rig):
    rig.ok("--nodes", 4, "--replicas", 1)
    assert "has 5 nodes: 2 primaries, 3 replicas (" in rig.stderr("add-node", "--replica-of", rig.node(1))
    nodes = rig.assert_well()
    assert replicas(nodes)[rig.node(1)] == [rig.node(2), rig.node(4)]
    assert " scale " in rig.error(4, "spec-differs", "create", "--nodes", 4, "--replicas", 1)
    assert " scale " not in rig.error(4, "spec-differs", "create", "--base-port", 1024)
    assert "nothing was changed" in rig.stderr("create", "--nodes", 5, "--base-port", port_of(nodes[rig.node(0)]))

    rig.ok("remove-node", 2)
    del nodes[rig.node(2)]
    rig.kill(signum=signal.SIGTERM)
    rig.ok("create", "--nodes", 4, "--replicas", 1)
    assert rig.assert_well() == nodes
    assert [change["node"] for change in rig.json("add-node")["changes"]] == [rig.node(2)], "the gap is filled"

    rig.ok("failover", 4)
    leaving = rig.by_name()[rig.node(4)]
    assert rig.json("scale", "--nodes", 4)["moves"] == []
    assert rig.assert_well()[rig.node(1)]["slots"] == leaving["slots"], "a replica has replaced its primary"
    rig.ok("delete")
    rig.assert_nothing_left()


async def test_an_application_scales_silently_and_its_block_removes_the_new_nodes(processes, blockbuster, capfd):
    def cancel_midway(event):
        if event.fields.get("phase") == "join":
            scope.cancel()

    with anyio.CancelScope() as scope:
        async with valkey_bootstrap.cluster(**processes.spec(nodes=1, replicas=0)) as cluster:
            await cluster.add_node(primary=True)
            await cluster.scale(1)
            await cluster.scale(3, observer=cancel_midway)
    assert scope.cancelled_caught
    await anyio.to_thread.run_sync(processes.assert_nothing_left)
    assert capfd.readouterr() == ("", "")


@pytest.mark.thorough
@pytest.mark.docker
@pytest.mark.parametrize(("version", "strategy"), [("valkey-8.1", "fixed-address"), ("redis-7.0", "gateway")])
def test_keys_move_individually_from_container_to_container(tmp_path, version, strategy):
    with open_rig("docker", tmp_path / "state", version) as rig:
        rig.ok("--nodes", 2, "--replicas", 0, "--announce", strategy)
        rig.fill()
        for source, target in (0, 1), (1, 0):
            before = rig.ask(rig.node(target), "DBSIZE")
            rig.ok("reshard", "--from", source, "--to", target, "--count", 1000)
            assert rig.ask(rig.node(target), "DBSIZE") > before
            assert rig.kept()
        assert list(roles(rig.assert_well()).values()) == [8192, 8192]


# TLS and a password.


@main_server
@pytest.mark.slow
@pytest.mark.parametrize("version", VERSIONS)
def test_nodes_that_join_use_only_tls_and_require_the_password(command, version):
    server = server_with_tls(version)
    command.ok("--nodes", 2, "--replicas", 1, "--tls", "--generate-password", "--base-port", "auto", "--server", server)
    before = TlsCluster(command)
    secrets, shown = (before.password, before.ca_pair), [before.shown(port) for port in before.ports]
    access = {"host": "127.0.0.1", "ssl": True, "ssl_ca_certs": str(before.secrets / "ca.crt")}

    def client():
        return redis.RedisCluster(port=before.ports[0], password=before.password, **access)

    write_keys(client())
    done = command("scale", "--nodes", 4, "--progress", "json", "-vv")
    assert done.returncode == 0, done.stderr
    grown = TlsCluster(command)
    assert (grown.password, grown.ca_pair) == secrets
    assert [grown.shown(port) for port in before.ports] == shown, "a certificate that holds is kept"
    assert sorted(map(slots, grown.document["nodes"])) == [0, 0, 8192, 8192]
    assert grown.causes() == set()
    assert_only_tls(grown)
    for port in grown.ports[2:]:
        assert certificate_hosts(grown.shown(port)) == {"127.0.0.1", "::1", "localhost"}
        for guess in None, "guessed":
            # One attempt: redis-py mistakes a refusal for a lost connection, and would retry for seconds.
            foreign = redis.Redis(port=port, password=guess, protocol=2, retry=Retry(NoBackoff(), 0), **access)
            with foreign, pytest.raises(redis.AuthenticationError):
                foreign.ping()
        with grown.client(port) as node:
            config = node.config_get("tls-*")
            assert (config["tls-cluster"], config["tls-replication"]) == ("yes", "yes")
            assert node.dbsize() > 0
    assert has_keys(client())
    servers = [command.server("valkey2"), command.server("valkey3")]
    for each in servers:
        assert_hidden(grown.password, done.stdout + done.stderr, each)

    command.ok("scale", "--nodes", 2)
    shrunk = TlsCluster(command)
    assert (shrunk.ports, shrunk.document["health"]) == (before.ports, "ok")
    assert has_keys(client())
    wait_for_exit(servers)
    command.ok("delete")
    command.assert_nothing_left()


def assert_hidden(password, output, server):
    """Check that secrets are only in files for their owner, and not in output, command lines or environments."""

    def holds_secret(content):
        return password.encode() in content or b"PRIVATE KEY" in content

    assert [
        text for text in (output, *server.cmdline(), *server.environ().values()) if holds_secret(text.encode())
    ] == []
    files = [path for path in Path(server.cwd()).rglob("*") if path.is_file() and holds_secret(path.read_bytes())]
    assert {path.name: path.stat().st_mode & 0o777 for path in files} == {"valkey.conf": 0o600, "node.key": 0o600}


# External servers.


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.slow
@pytest.mark.parametrize("version", ["valkey-9.1", "redis-7.0"])
def test_external_servers_join_and_are_left_running_and_empty(command, tmp_path, version):
    password, file = "horse battery staple", tmp_path / "password"
    file.write_text(password)
    # The owner's settings, which must not be changed. With the last one, replicas sync immediately.
    settings = ("requirepass", password, "masterauth", password, "repl-diskless-sync-delay", "0")

    def send(server, *args):
        return ask(server.port, *args, password=password)

    def client():
        return redis.RedisCluster(host="127.0.0.1", port=one.port, password=password)

    def topology():
        status = command.json("status", *where, "--exit-code")
        nodes = {node["name"]: node for node in status["nodes"]}
        for node in nodes.values():
            assert_knows(nodes_known_to(port_of(node), password), nodes)
        assert has_keys(client())
        return roles(nodes)

    with closing(ExternalServers(tmp_path / "theirs")) as servers:
        one, two, replica, primary = started = [servers.start(*settings, binary=find_server(version)) for _ in range(4)]
        where = ("-c", one.address, "--password-file", file)
        command.ok("form", one.address, two.address, "--replicas", 0, "--password-file", file)
        write_keys(client())
        given = [send(server, "CONFIG", "GET", "*") for server in started]
        ids = {server: send(server, "CLUSTER", "MYID") for server in (replica, primary)}
        before = topology()

        send(primary, "CLUSTER", "ADDSLOTS", 5)
        stderr = command.fails(4, "add-node", replica.address, primary.address, *where)
        assert ("(not-empty)" in stderr, primary.address in stderr, replica.address in stderr) == (True, True, False)
        assert topology() == before, "no server is added if one of them cannot be"
        send(primary, "CLUSTER", "DELSLOTS", 5)

        for changed in True, False:
            assert command.json("add-node", replica.address, "--replica-of", two.address, *where)["changed"] is changed
        command.ok("add-node", primary.address, "--primary", *where)
        grown = topology()
        assert (len(grown), grown[replica.address], grown[primary.address]) == (4, two.address, 5461)
        assert send(primary, "DBSIZE") > 0

        command.ok("remove-node", replica.address, primary.address, *where)
        assert topology() == pytest.approx(before, abs=1), "but for rounding"
        for server, old_id in ids.items():
            (alone,) = nodes_known_to(server.port, password).values()
            assert (alone.flags, alone.slots, alone.epoch) == ({"myself", "master"}, (), 0)
            assert alone.id != old_id
            assert (send(server, "DBSIZE"), send(server, "FUNCTION", "LIST")) == (0, [])
        assert [send(server, "CONFIG", "GET", "*") for server in started] == given
        # The removed server is empty, so it can be added again.
        assert command.json("add-node", primary.address, *where)["changed"]
    # Nothing is stored about external servers.
    command.assert_nothing_left()
