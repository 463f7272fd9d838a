"""Repeating `create` on what is left of a cluster: stopped, killed, wiped, failed over, pruned."""

import signal
import socket
from contextlib import suppress

import pytest

from tests.support.commands.rigs import KEYS, fields, open_rig, port_of
from tests.support.engine.containers import (
    STRATEGIES,
    announce_setup,
    cluster_params,
    docker_cli,
    image_of,
    slots_listed,
)
from tests.support.network.free_ports import free_block
from tests.support.raw_client import ask, nodes_known_to, setting
from tests.support.waiting import until

pytestmark = pytest.mark.servers
each_runtime = pytest.mark.sampled("process", "fixed-address")
one_strategy = pytest.mark.sampled("fixed-address")

CREATE = ("--nodes", 4, "--replicas", 1)
CHANGES = {"steps.ran", "node.started", "settings.restored"}
SETTINGS = {
    "cluster-node-timeout": "5000",
    "cluster-ping-interval": "0",
    "cluster-require-full-coverage": "yes",
    "repl-diskless-sync-delay": "5",
    "repl-diskless-load": "disabled",
}


@pytest.fixture(scope="module", params=cluster_params("resumed", strategies=STRATEGIES))
def shared(request, tmp_path_factory):
    """A cluster with keys that every test leaves healthy. Its strategy and its image need not be given again."""
    runtime, version, strategy = request.param
    with open_rig(runtime, tmp_path_factory.mktemp("resumed") / "state", version) as rig:
        rig.ok(*CREATE, *announce_setup(strategy, request).flags)
        rig.fill()
        yield rig
        rig.ok("delete")
        rig.assert_nothing_left()


def create_again(rig, *flags):
    """Repeat the creation, check that the cluster is healthy and has its keys, and return the events."""
    events = rig.events(*(flags or CREATE))
    assert (events[-1]["event"], events[-1]["created"]) == ("cluster.ready", False)
    # When a node that Valkey 9.1 knows from gossip sends it a MEET, Valkey soon reopens the link to that node.
    rig.ok("wait")
    assert rig.kept()
    return events


def started(events):
    return sorted(fields(events, "node.started", "node"))


def identity(rig):
    """Return what must not change: the nodes' ids and addresses, and the addresses that they announce to clients."""
    nodes = rig.nodes()
    return {node["name"]: (node["id"], node["addresses"]) for node in nodes}, slots_listed(port_of(nodes[0]))


def assert_settings(rig):
    for port in rig.ports():
        assert {name: setting(port, name) for name in SETTINGS} == SETTINGS


@pytest.mark.sampled("process")
def test_the_same_command_again_changes_nothing(shared):
    before = shared.running(), shared.nodes()
    assert f'Cluster "{shared.name}" is healthy, nothing was changed' in shared.stderr(*CREATE)
    assert not CHANGES & {event["event"] for event in create_again(shared)}
    assert (shared.running(), shared.nodes()) == before


@pytest.mark.sampled("process")
def test_a_stopped_cluster_is_started_with_its_data(shared):
    before = identity(shared)
    shared.kill(signum=signal.SIGTERM)
    assert (shared.listed()["runtime"], shared.listed()["running"]) == (shared.runtime, 0)
    assert shared("status", "--exit-code").returncode == 7
    assert started(create_again(shared)) == list(before[0])
    assert identity(shared) == before


@pytest.mark.sampled("process")
@pytest.mark.parametrize("role", ["replica", "primary"])
def test_a_killed_node_is_restarted(shared, role):
    before, others = identity(shared), shared.running()
    victim = next(node["name"] for node in shared.nodes() if node["role"] == role)
    del others[victim]
    shared.kill(victim)
    assert started(create_again(shared)) == [victim]
    assert identity(shared) == before
    assert others.items() < shared.running().items()


@pytest.mark.sampled("process")
def test_a_wiped_node_comes_back_under_a_new_id(shared):
    before = shared.ids()
    wiped = next(node for node in reversed(shared.nodes()) if node["role"] == "replica")
    shared.wipe(wiped["name"])
    assert started(create_again(shared)) == [wiped["name"]]
    nodes = shared.assert_well()
    assert [name for name, node in nodes.items() if node["id"] != before[name]] == [wiped["name"]]
    assert nodes[wiped["name"]]["primary"] == wiped["primary"]


@pytest.mark.sampled("process")
def test_roles_moved_by_a_failover_are_accepted(shared):
    replica = next(node for node in shared.nodes() if node["role"] == "replica")
    assert ask(port_of(replica), "CLUSTER", "FAILOVER") in ("OK", True)
    until(lambda: "master" in nodes_known_to(port_of(replica))[replica["id"]].flags)
    shared.ok("wait", "--nodes", 4)
    moved = shared.by_name()
    assert (moved[replica["name"]]["role"], moved[replica["primary"]]["primary"]) == ("primary", replica["name"])
    assert not CHANGES & {event["event"] for event in create_again(shared)}
    assert shared.by_name() == moved


@pytest.mark.sampled("process")
def test_settings_of_an_interrupted_formation_are_restored(shared):
    low = "cluster-node-timeout 500 cluster-ping-interval 100 repl-diskless-sync-delay 0 repl-diskless-load on-empty-db"
    for port in shared.ports():
        ask(port, "CONFIG", "SET", *low.split())
    events = create_again(shared)
    assert fields(events, "settings.restored", "nodes") == [4]
    assert "steps.ran" not in {event["event"] for event in events}
    assert_settings(shared)


# What only containers can lose.


@pytest.mark.sampled("fixed-address")
@pytest.mark.only("docker")
@pytest.mark.slow
def test_containers_that_are_stopped_and_started_manually_heal_by_themselves(shared):
    before = identity(shared)
    shared.kill(signum=signal.SIGTERM)
    # The order differs from that of the creation. Addresses that the engine assigns would change.
    docker_cli("start", *map(shared.node, (2, 0, 3, 1)))
    shared.ok("wait", "--nodes", 4)
    assert shared.kept()
    assert identity(shared) == before


@pytest.mark.thorough
@pytest.mark.only("docker")
def test_a_removed_container_is_recreated_on_its_volume(shared):
    before, containers = identity(shared), {container.id for container in shared.containers()}
    removed, killed = (next(n["name"] for n in shared.nodes() if n["role"] == role) for role in ("primary", "replica"))
    docker_cli("rm", "-f", removed)
    shared.kill(killed)
    assert started(create_again(shared)) == sorted((removed, killed))
    assert identity(shared) == before
    assert len(containers & {container.id for container in shared.containers()}) == 3, (
        "a container that is there is used"
    )


@pytest.mark.sampled("fixed-address-valkey-9.1-volumes")
@pytest.mark.only("docker")
@pytest.mark.slow
@pytest.mark.parametrize("left", ["containers", "volumes"])
def test_a_cluster_that_was_pruned_is_recreated(shared, left):
    before = identity(shared)
    shared.kill(signum=signal.SIGTERM)
    if left == "volumes":  # as after `docker system prune`
        docker_cli("rm", *before[0])
    docker_cli("network", "rm", shared.network_name)
    assert shared.listed()["running"] == 0
    assert started(create_again(shared)) == list(before[0])
    assert identity(shared) == before


DIFFERENCES = {
    "--nodes 8 --replicas 3": "`nodes` is 4, not 8; `replicas` is 1, not 3",
    "--zones a,b": "`zones` is unset, not a,b",
    "--set maxmemory=64mb": "`settings` is unset, not maxmemory=64mb",
    "--memory 128m": "`memory` is unset, not 128m",
    "--ephemeral": "`ephemeral` is off",
    "--image valkey-bootstrap-test:valkey-8.1": "not valkey-bootstrap-test:valkey-8.1",
    "--base-port 7777": "not 7777",
}
ANNOUNCEMENTS = {
    "--no-publish": "`publish` is on",
    "--announce client-address": "not client-address",
    "--announce-host other.invalid": "other.invalid",
}


@pytest.mark.thorough
@pytest.mark.only("fixed-address")
def test_a_specification_that_differs_is_refused_with_all_differences(shared):
    image_of("valkey-8.1")
    before = shared.running()
    stderr = shared.error(4, "spec-differs", *" ".join(DIFFERENCES).split())
    assert [words for words in DIFFERENCES.values() if words not in stderr] == []
    for flags, words in ANNOUNCEMENTS.items():
        assert words in shared.error(4, "spec-differs", *CREATE, *flags.split())
    assert shared.running() == before


@pytest.mark.docker
def test_volumes_alone_are_a_cluster(containers):
    one = ("--nodes", 1, "--replicas", 0, "--base-port", free_block(1))
    containers.ok(*one)
    docker_cli("rm", "-f", containers.node(0))
    docker_cli("network", "rm", containers.network_name)
    # A failed command does not remove what existed before.
    containers.error(4, "spec-differs", *one, "--set", "no-such-setting=1")
    assert containers.left() == [f"{containers.node(0)}-data"]
    containers.ok("delete")
    containers.assert_nothing_left()


# Tests with their own cluster.


def test_a_server_that_lost_its_nodes_conf_keeps_its_keys(processes):
    """The server has the only copy of the keys, and must not be treated as a new server."""
    processes.ok("--nodes", 3, "--replicas", 0)
    processes.fill()
    keys = processes.ask("valkey0", "DBSIZE")
    processes.kill(signum=signal.SIGTERM)
    (processes.directory / "valkey0" / "nodes.conf").unlink()
    processes("create", "--timeout", 5)
    assert processes.ask("valkey0", "DBSIZE") == keys > 0


def try_bind(sock, port):
    """Whether a socket could be bound to a port."""
    with suppress(OSError):
        sock.bind(("127.0.0.1", port))
        return True
    return False


def test_a_replica_without_its_primary_keeps_its_keys(processes):
    processes.ok("--nodes", 2, "--replicas", 1)
    processes.fill()
    primary, replica = processes.ports()
    until(lambda: ask(replica, "DBSIZE") == KEYS)
    processes.kill()
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # The port may be busy for a moment, while connections of the killed server close.
        until(lambda: try_bind(other, primary))
        other.listen()
        assert "free it" in processes.fails(4, "create")
        # The replica would connect to the other process.
        assert not processes.running()
    processes.ok("start", "--node", processes.node(1))
    until(lambda: ask(replica, "DBSIZE") == KEYS)
    create_again(processes, "create")


@pytest.mark.thorough
def test_a_replica_that_moved_to_another_primary_stays_there_until_scale_moves_it(processes):
    # In this order: Valkey does not move the replica back, the replica is in sync soon, and all nodes soon learn of it.
    settings = "cluster-allow-replica-migration=no", "repl-diskless-sync-delay=0", "cluster-ping-interval=500"
    processes.ok("--nodes", 6, "--replicas", 1, *(word for each in settings for word in ("--set", each)))

    def primaries():
        """Return each node's primary, once all nodes agree."""
        return [node["primary"] for node in processes.json("wait", "--nodes", 6)["nodes"]]

    def move():
        """Make the replica of valkey0 replicate valkey1."""
        replica = primaries().index("valkey0")
        processes.ask(processes.node(replica), "CLUSTER", "REPLICATE", processes.ids()["valkey1"])
        return replica

    replica = move()
    until(lambda: primaries()[replica] == "valkey1")
    moved = primaries()
    processes.ok("stop")
    (warning,) = fields(processes.events("start"), "warning.raised", "message")
    assert "scale valkey --nodes 6 --replicas 1" in warning
    assert primaries() == moved
    processes.ok("scale", "--nodes", 6, "--replicas", 1)
    move()
    # The replica is not in sync with its new primary yet.
    processes.ok("scale", "--nodes", 6, "--replicas", 1)
    assert sorted(filter(None, primaries())) == ["valkey0", "valkey1", "valkey2"]
    assert "warning: " not in processes.stderr("create")


def test_the_users_own_setting_is_restored(processes):
    own = ("--nodes", 2, "--replicas", 1, "--set", "cluster-node-timeout=7000", "--set", "repl-diskless-sync-delay=3")
    processes.ok(*own)
    processes.ask("valkey1", "CONFIG", "SET", "cluster-node-timeout", 500, "cluster-ping-interval", 100)
    processes.ok(*own)
    for port in processes.ports():
        assert (setting(port, "cluster-node-timeout"), setting(port, "repl-diskless-sync-delay")) == ("7000", "3")


@pytest.mark.thorough
def test_a_large_cluster_killed_while_it_is_introduced_is_finished_by_the_same_command(processes):
    def meets(event):
        return event["event"] == "steps.ran" and "MEET" in str(event)

    large = ("--nodes", 30, "--replicas", 1)
    assert processes.disturbed(*large, when=meets, then=lambda process: process.kill())[0] == -signal.SIGKILL
    processes.ok(*large)
    processes.ok("status", "--exit-code")
    assert_settings(processes)
