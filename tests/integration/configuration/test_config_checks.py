"""Settings that servers accept, although they lose keys, lock clients out, or lose data on disk."""

import random
import re

import pytest
import redis

from tests.support.commands.rigs import every_mode, open_rig, primary_ports
from tests.support.raw_client import ask, setting
from valkey_bootstrap import blocking

pytestmark = pytest.mark.servers

CACHE = ("--set", "maxmemory-policy=allkeys-lru")
VALUE = random.Random(0).randbytes(4000)
"""Servers cannot compress it when they send it."""


def fill_megabytes(rig, keys):
    with rig.client() as client, client.pipeline() as writes:
        for number in range(keys):
            writes.set(f"large{number}", VALUE)
        writes.execute()


def key_count(rig):
    return sum(ask(port, "DBSIZE") for port in primary_ports(rig.nodes()))


def evicted(stderr):
    return int(re.search(r"evicted (\d+) keys", stderr)[1])


@pytest.mark.sampled("cluster")
@every_mode
def test_a_cache_may_become_smaller_but_not_empty(processes):
    rig = processes
    rig.ok("--nodes", 1, *CACHE)
    fill_megabytes(rig, 3000)
    assert "set valkey maxmemory=100mb`" in rig.error(4, "data-loss", "set", "maxmemory=100")
    assert key_count(rig) == 3000
    stderr = rig.stderr("set", "maxmemory=10mb")
    left = key_count(rig)
    # The next commands of any client may make a full cache evict more keys.
    assert left > 0
    assert evicted(stderr) == pytest.approx(3000 - left, abs=100)

    rig.ok("stop")
    # An empty server needs more than this. Cluster mode adds its tables of slots.
    too_little = "2mb" if rig.mode == "cluster" else "500kb"
    rig.error(4, "data-loss", "set", f"maxmemory={too_little}")
    assert rig.running() == {}
    rig.ok("start")
    assert key_count(rig) == pytest.approx(left, abs=100)


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
def test_keys_that_will_not_fit_move_only_with_the_flag(tmp_path, version):
    with open_rig("process", tmp_path / "state", version) as rig:
        rig.ok("--nodes", 2, "--set", "maxmemory=10mb", *CACHE)
        fill_megabytes(rig, 2400)
        assert "for 2400 keys, but is limited to 10.0 MB" in rig.error(4, "no-room", "scale", "--nodes", 1)
        assert (key_count(rig), rig.json("status")["unfinished"]) == (2400, None)
        stderr = rig.stderr("scale", "--nodes", 1, "--allow-eviction")
        assert evicted(stderr) == pytest.approx(2400 - key_count(rig), abs=100)


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
def test_a_move_that_runs_out_of_memory_can_be_finished(tmp_path, version):
    with open_rig("process", tmp_path / "state", version) as rig:
        rig.ok("--nodes", 2, "--set", "maxmemory=10mb")
        fill_megabytes(rig, 2400)
        assert "set valkey maxmemory=SIZE" in rig.fails(5, "scale", "--nodes", 1, "--allow-eviction")
        rig.ok("set", "maxmemory=30mb")
        assert "scale --nodes 1" in rig.json("status")["unfinished"]
        rig.ok("scale", "--nodes", 1)
        assert key_count(rig) == 2400


def test_a_full_cache_that_gets_more_slots_keeps_a_part_of_all_keys(processes):
    rig = processes
    rig.ok("--nodes", 4, "--replicas", 1, "--set", "maxmemory=12mb", "--set", "repl-backlog-size=1mb", *CACHE)
    fill_megabytes(rig, 5000)
    before = key_count(rig)
    stderr = rig.stderr("scale", "--nodes", 2, "--allow-eviction")
    assert key_count(rig) == pytest.approx(before / 2, rel=0.3)
    assert evicted(stderr) == pytest.approx(before - key_count(rig), abs=100)


def test_the_backlog_counts_for_the_keys_that_will_arrive(processes):
    rig = processes
    rig.ok("--nodes", 4, "--replicas", 1, "--set", "maxmemory=20mb", *CACHE)
    fill_megabytes(rig, 2800)
    rig.error(4, "no-room", "scale", "--nodes", 2)


@pytest.mark.sampled("cluster", "sentinel")
@every_mode
def test_the_lowest_allowed_maxclients_lets_this_tool_connect(processes):
    rig = processes
    fewest = {"cluster": 5, "standalone": 3, "sentinel": 9}[rig.mode]
    rig.error(2, "invalid-spec", "--nodes", 2, "--replicas", 1, "--set", f"maxclients={fewest - 1}")
    rig.ok("--nodes", 2, "--replicas", 1, "--set", f"maxclients={fewest}")
    rig.error(2, "bad-setting", "set", f"maxclients={fewest - 1}")
    if rig.mode == "cluster":
        rig.error(4, "no-room", "add-node")
    rig.ok("failover", rig.node(1))
    rig.ok("restart")


@pytest.mark.sampled("sentinel")
@every_mode
def test_a_setting_that_refuses_new_connections_is_reverted(processes):
    processes.ok("--nodes", 1, "--tls")
    stderr = processes.error(2, "bad-setting", "set", "tls-protocols=TLSv1.1")
    assert "would lock this tool out" in stderr
    assert processes.json("status")["health"] == "ok"


def database(port, number):
    return redis.Redis(host="127.0.0.1", port=port, db=number, protocol=2)


@pytest.mark.sampled("process-standalone-0")
@pytest.mark.parametrize("replicas", [0, 1])
@every_mode
def test_running_servers_keep_the_databases_that_are_in_use(rig, replicas):
    databases = rig.databases_setting
    cluster = blocking.create(**rig.spec(nodes=1 + replicas, replicas=replicas, settings={databases: "16"}))
    port = cluster.nodes[0].addresses.host.port
    ask(port, "SET", "key", "zero")
    with database(port, 2) as client:
        client.set("key", "two")
        assert "keys in db2" in rig.error(4, "data-loss", "set", f"{databases}=2", "--dry-run")
        assert f" {databases}=3`" in rig.error(4, "data-loss", "set", f"{databases}=2")
        # This stays in the AOF, after a SELECT that will fail.
        client.flushdb()
        assert "clients in db2" in rig.stderr("set", f"{databases}=2", "--dry-run")
    rig.ok("set", f"{databases}=2")
    [primary] = rig.primaries()
    assert (rig.ask(primary, "GET", "key"), setting(port, databases)) == ("zero", "2")


@pytest.mark.sampled("process-standalone-1-yes", "process-cluster-0-yes")
@pytest.mark.parametrize("appendonly", ["yes", "no"])
@pytest.mark.parametrize("replicas", [0, 1])
@every_mode
def test_stopped_servers_neither_lose_nor_mix_databases(rig, replicas, appendonly):
    databases = rig.databases_setting
    settings = {databases: "32", "appendonly": appendonly}
    cluster = blocking.create(**rig.spec(nodes=1 + replicas, replicas=replicas, settings=settings))
    port = cluster.nodes[0].addresses.host.port
    ask(port, "SET", "key", "zero")
    ask(port, "COPY", "key", "key", "DB", 20)
    rig.ok("stop")
    assert "keys in db20" in rig.error(4, "data-loss", "set", "--unset", databases)
    assert rig.running() == {}

    # The files of a replica still have the key afterwards.
    rig.ok("start", "--node", rig.node(0))
    with database(port, 20) as client:
        client.flushdb()
    rig.ok("stop")
    rig.ok("set", "--unset", databases)
    assert rig.running() == {}
    rig.ok("start")
    assert ask(port, "GET", "key") == "zero"
    assert {answer.reply for answer in cluster.call("DBSIZE")} == {1}
    assert setting(port, databases) == ("1" if rig.mode == "cluster" else "16")


@pytest.mark.thorough
@every_mode
def test_fewer_databases_need_a_reply_from_every_running_server(processes):
    databases = processes.databases_setting
    processes.ok("--nodes", 2, "--replicas", 1, "--set", f"{databases}=16")
    processes.ok("freeze", processes.node(1))
    processes.error(4, "not-healthy", "set", f"{databases}=2")


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["standalone", "sentinel"])
def test_fewer_databases_leave_no_snapshot_on_plain_servers_that_save_nothing(processes):
    """A node of a cluster may have the snapshot of a full sync, so it has to write a new one."""
    processes.ok("--nodes", 1, "--set", "appendonly=no", "--set", "save=")
    processes.ok("set", "databases=2")
    assert list(processes.directory.rglob("*.rdb")) == []


@pytest.mark.sampled("cluster", "sentinel")
@every_mode
def test_keys_that_were_on_disk_outlive_a_crash_without_appendonly(processes):
    rig = processes
    rig.ok("--nodes", 2)
    rig.fill()
    assert "loses the writes since its last snapshot" in rig.stderr("set", "appendonly=no")
    if rig.mode == "cluster":
        rig.ok("scale", "--nodes", 1)
    rig.kill()
    rig.ok("start")
    assert rig.kept()


@pytest.mark.sampled("standalone")
@every_mode
def test_a_server_saves_at_its_stop_whatever_was_set_manually(processes):
    rig = processes
    rig.ok("--nodes", 1, "--set", "appendonly=no")
    rig.fill()
    rig.ask(rig.node(0), "CONFIG", "SET", "save", "")
    rig.ok("stop")
    rig.ok("start")
    assert rig.kept()


@pytest.mark.sampled("cluster")
@every_mode
def test_values_mean_what_they_mean_to_the_server(processes):
    rig = processes
    spellings = (
        "hz=1000",
        "slowlog-max-len=5",
        "proc-title-template={title} büro",
        "shutdown-on-sigint=now nosave",
        "notify-keyspace-events=Kg$lshzxetd",
        "client-output-buffer-limit=slave 1gb 512mb 120",
        "appendonly=NO",
        'save=""',
    )
    rig.ok("--nodes", 1, *(f"--set={spelling}" for spelling in spellings))
    assert rig.json("set", "client-output-buffer-limit=pubsub 128mb 64mb 90")["by_hand"] == {}
    (port,) = rig.ports()
    limits = setting(port, "client-output-buffer-limit")
    ask(port, "CONFIG", "SET", "hz", 30)
    assert rig.json("set")["by_hand"] == {rig.node(0): {"hz": "30"}}
    assert setting(port, "hz") == "30"
    assert "persistence is disabled" in rig.stderr("stop")
    rig.ok("start")
    assert setting(port, "client-output-buffer-limit") == limits
