"""A handle's later resets skip most steps if only data has changed, and notice everything else."""

import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import psutil
import pytest

from tests.support.commands.rigs import MODES, every_mode, open_rig
from tests.support.engine.containers import cluster_params
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask, is_listening
from tests.support.waiting import until
from valkey_bootstrap import Conflict, NodeFailed, PortTaken, blocking
from valkey_bootstrap.operations.lifecycle import reset
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.server_identity import KnownServers

LIBRARY = "#!lua name=library\nredis.register_function('one', function() return 1 end)"


@pytest.fixture(scope="module", params=cluster_params("repeated-resets", processes=["valkey-9.1"], modes=MODES))
def shared(request, tmp_path_factory):
    runtime, version, _, mode = request.param
    directory = tmp_path_factory.mktemp("resets")
    (directory / "seed.txt").write_text("INCR seeded\n")
    with open_rig(runtime, directory / "state", version, mode, process_name="vb-test-resets") as rig:
        spec = rig.spec(replicas=1 if mode == "cluster" else 2)
        with blocking.cluster(**spec, from_=directory / "seed.txt") as cluster:
            yield rig, cluster


@pytest.fixture
def reset_after(shared, monkeypatch):
    """A function that makes a change, resets the cluster and checks it. It returns the number of full resets."""
    rig, cluster = shared

    def run(change):
        change(rig, used(cluster))
        begin_operation = Mock(wraps=reset.begin_operation)
        monkeypatch.setattr(reset, "begin_operation", begin_operation)
        cluster.reset()
        assert_reset(cluster)
        return begin_operation.call_count

    return run


def used(cluster):
    """Return a handle that has identified its servers, and on which a test has written a key."""
    cluster.reset()
    cluster.reset()
    with cluster.client() as client:
        client.set("written", 1)
    return cluster


def assert_reset(cluster):
    status = cluster.status()
    assert (status.healthy, status.faults, status.agreement.layout) == (True, (), cluster.plan.layout)
    assert all(result.reply == [] for result in cluster.call("FUNCTION", "LIST"))
    with cluster.client() as client:
        assert (client.exists("written"), client.incr("seeded")) == (0, 2)


def primary(cluster):
    return cluster.plan.primaries[0].name


def replica(cluster):
    return cluster.plan.replicas[0].name


def load_library(_, cluster):
    with cluster.client() as client:
        client.function_load(LIBRARY)


HARMLESS_CHANGES = {
    "nothing": lambda *_: None,
    "functions": load_library,
    "paused writes": lambda _, cluster: cluster.call("CLIENT", "PAUSE", 60_000, "WRITE", which=[primary(cluster)]),
    "a setting": lambda _, cluster: cluster.configure({"timeout": "300"}),
    "a restart": lambda _, cluster: cluster.restart(replica(cluster)),
}
OTHER_CHANGES = {
    "a crash": lambda rig, cluster: rig.kill(replica(cluster)),
    "a failover": lambda _, cluster: cluster.failover(replica(cluster)),
    "paused clients": lambda _, cluster: cluster.call("CLIENT", "PAUSE", 3000, "ALL", which=[replica(cluster)]),
    "a frozen server": lambda _, cluster: cluster.freeze(replica(cluster), wait=False),
    # A full replica still accepts the flush and the seed data, so only the record shows this fault.
    "a fault by the command": lambda rig, cluster: rig.ok("fill-memory", replica(cluster)),
    "a stop by the command": lambda rig, cluster: rig.ok("stop", "--node", replica(cluster)),
}


@pytest.mark.sampled("process", "functions")
@pytest.mark.parametrize("change", HARMLESS_CHANGES)
def test_a_healthy_cluster_needs_no_full_reset(reset_after, change):
    assert reset_after(HARMLESS_CHANGES[change]) == 0


@pytest.mark.sampled("process-valkey-9.1-standalone", "a crash", "cluster-a fault")
@pytest.mark.parametrize("change", OTHER_CHANGES)
def test_anything_else_leads_to_a_full_reset(reset_after, change):
    assert reset_after(OTHER_CHANGES[change]) == 1


def test_a_running_operation_is_awaited(shared):
    _, cluster = shared
    used(cluster)
    began = threading.Event()
    with ThreadPoolExecutor() as pool:
        failover = pool.submit(cluster.failover, replica(cluster), observer=lambda _: began.set())
        assert began.wait(30)
        cluster.reset()
        failover.result()
    assert_reset(cluster)


def test_no_connection_thread_or_descriptor_is_left(shared):
    _, cluster = shared
    used(cluster)
    before = (psutil.Process().num_fds(), threading.active_count())
    for _ in range(20):
        cluster.reset()

    def is_level():
        return psutil.Process().num_fds() <= before[0] and threading.active_count() <= before[1]

    until(is_level)
    ports = {node.addresses.control.port for node in cluster.nodes}
    assert not [link for link in psutil.Process().net_connections("tcp") if link.raddr and link.raddr.port in ports]


@every_mode
@pytest.mark.sampled("sentinel")
def test_a_handle_that_lacks_the_new_password_restarts_no_server(processes):
    cluster = used(blocking.create(**processes.spec()))
    blocking.attach(cluster.name, **processes.where).change_password("only for tests")
    servers = processes.running()
    with pytest.raises(NodeFailed, match="get a new handle") as raised:
        cluster.reset()
    assert (raised.value.code, processes.running()) == ("login-failed", servers)


def test_the_lock_of_another_user_is_awaited(containers, tmp_path):
    cluster = used(blocking.create(**containers.spec(mode="standalone", replicas=0)))
    other = blocking.attach(cluster.name, runtime="docker", state_root=tmp_path / "other")

    async def reset_while_locked():
        async with other._deployment.runtime.claim(cluster.name):
            await cluster._async_cluster.reset(timeout=0.2)

    with pytest.raises(Conflict, match="another command"):
        blocking.run(reset_while_locked)
    assert cluster.call("EXISTS", "written")[0].reply == 1


def test_a_new_cluster_with_the_same_name_and_ports_is_not_emptied(rig):
    spec = rig.spec(mode="standalone", replicas=0)
    cluster = used(blocking.create(**spec))
    blocking.delete(cluster.name, **rig.where)
    successor = used(blocking.create(**{**spec, "base_port": cluster.nodes[0].addresses.host.port}))
    with pytest.raises(NodeFailed, match="was deleted in the meantime"):
        cluster.reset()
    assert successor.call("EXISTS", "written")[0].reply == 1


@pytest.mark.parametrize("password", [None, "only for tests"])
@pytest.mark.parametrize(("owner", "method"), [(KnownServers, "poll"), (Clients, "run_checked")], ids=["poll", "flush"])
def test_a_server_that_takes_the_port_during_a_reset_gets_neither_a_flush_nor_the_password(
    processes, monkeypatch, tmp_path, password, owner, method
):
    cluster = used(blocking.create(**processes.spec(mode="standalone", replicas=0), login=password))
    port = cluster.nodes[0].addresses.host.port
    original = getattr(owner, method)
    others = []

    def replace_server():
        processes.kill(signum=signal.SIGKILL)
        others.append(subprocess.Popen([find_server("valkey-9.1"), "--port", str(port)], cwd=tmp_path))
        until(lambda: is_listening(port))
        ask(port, "SET", "theirs", 1)

    async def replace_and_go_on(self, *args, **options):
        if not others:
            replace_server()
            if isinstance(self, Clients):
                await self.disconnect()  # as after a lost connection
        return await original(self, *args, **options)

    monkeypatch.setattr(owner, method, replace_and_go_on)
    try:
        with pytest.raises(PortTaken):
            cluster.reset()
        assert ask(port, "EXISTS", "theirs") == 1
        assert not {"cmdstat_auth", "cmdstat_flushdb", "cmdstat_script|flush"} & set(ask(port, "INFO", "commandstats"))
    finally:
        for other in others:
            other.kill()
            other.wait()


def test_seed_data_that_no_longer_fits_into_memory_fails_a_repeated_reset(processes, tmp_path):
    seed = tmp_path / "seed.txt"
    seed.write_text("".join(f"SET key{number} {'x' * 10_000}\n" for number in range(500)))
    cluster = used(blocking.create(**processes.spec(mode="standalone", replicas=0), from_=seed))
    cluster.call("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", "4mb")
    with pytest.raises(NodeFailed) as raised:
        cluster.reset()
    assert raised.value.code == "keys-missing"
    cluster.reset(allow_eviction=True)
    assert 0 < cluster.call("DBSIZE")[0].reply < 500
