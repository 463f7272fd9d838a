"""A server whose data files are missing or corrupt empties no other server, in any mode."""

import re
import shlex
import shutil
import subprocess

import pytest

from tests.support.commands.rigs import KEYS, every_mode, open_rig
from tests.support.prerequisites import VERSIONS, find_server
from tests.support.raw_client import ask, rewrite_aof
from tests.support.waiting import until
from valkey_bootstrap.planning.server_config import aof_manifest_path
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.runtimes import runtime_for


def create_with_keys(rig, *flags, shards=1):
    """Create primaries with one replica each, and write keys. Only a cluster can have several `shards`."""
    rig.ok("--nodes", 2 * shards if rig.mode == "cluster" else 2, "--replicas", 1, *flags)
    rig.fill()
    rig.await_replicas()


def assert_no_key_is_lost(rig):
    rig.assert_well()
    assert rig.kept()
    assert sum(ask(port, "DBSIZE") for port in rig.ports()) == 2 * KEYS


def aof_directory(rig, index):
    return rig.directory / rig.node(index) / "appendonlydir"


async def erase_aof(rig, index, kept=0.0, padding=b""):
    """Shorten the file to which a server appends its writes, as a power cut can. `kept` is the share that stays."""
    runtime = runtime_for(ClusterSpec(**rig.spec()), rig.runtime)
    manifest = await runtime.read(rig.name, rig.node(index), aof_manifest_path({}))
    [file] = re.findall(r"file (\S+) seq \d+ type i", manifest.decode())
    path = f"appendonlydir/{file}"
    content = await runtime.read(rig.name, rig.node(index), path)
    await runtime.put(rig.name, rig.node(index), {path: content[: int(len(content) * kept)] + padding})


def without_elections(rig):
    if rig.mode == "sentinel":
        return ("--sentinel-set", "down-after-milliseconds=600000")
    return ("--set", "cluster-node-timeout=600000") if rig.mode == "cluster" else ()


@pytest.mark.sampled("cluster-stopped-yes", "standalone-running-yes", "sentinel-stopped-yes")
@pytest.mark.parametrize("appendonly", ["yes", "no"])
@pytest.mark.parametrize("replica", ["running", "stopped"])
@every_mode
def test_a_replica_replaces_a_primary_without_its_directory(processes, replica, appendonly):
    rig = processes
    create_with_keys(rig, "--set", f"appendonly={appendonly}")
    rig.ok("stop", *(("--node", 0) if replica == "running" else ()))
    shutil.rmtree(rig.directory / rig.node(0))
    subcommand = "took" if rig.mode == "cluster" else "takes"
    assert f"{rig.node(1)} {subcommand} over from {rig.node(0)}" in rig.stderr("start")
    assert_no_key_is_lost(rig)


@pytest.mark.sampled("cluster", "standalone")
@every_mode
def test_a_replica_replaces_a_primary_that_crashed_before_its_first_snapshot(processes):
    create_with_keys(processes, "--set", "appendonly=no")
    processes.kill(processes.node(0))
    processes.ok("start")
    assert_no_key_is_lost(processes)


@pytest.mark.sampled("standalone")
@every_mode
def test_a_replica_replaces_a_primary_with_an_empty_base_file(processes):
    rig = processes
    create_with_keys(rig)
    rig.ok("stop", "--node", 0)
    [base] = aof_directory(rig, 0).glob("*.base.rdb")
    base.write_bytes(b"")
    rig.ok("start")
    assert rig.primaries() == [rig.node(1)]
    assert_no_key_is_lost(rig)


@pytest.mark.sampled("process-cluster-running", "process-sentinel-stopped", "docker-standalone-stopped")
@pytest.mark.parametrize("replica", ["running", "stopped"])
@every_mode
async def test_a_replica_replaces_a_primary_with_an_empty_aof(rig, replica):
    create_with_keys(rig, *without_elections(rig))
    rig.ok("stop", *(("--node", 0) if replica == "running" else ()))
    await erase_aof(rig, 0)
    assert f"over from {rig.node(0)}" in rig.stderr("start")
    assert rig.primaries() == [rig.node(1)]
    assert_no_key_is_lost(rig)


@pytest.mark.sampled("process-cluster-stopped", "process-sentinel-running", "docker-standalone-stopped")
@pytest.mark.parametrize("replica", ["running", "stopped"])
@every_mode
async def test_a_replica_replaces_a_primary_with_a_shorter_aof(rig, replica):
    create_with_keys(rig, *without_elections(rig))
    rig.kill(*([rig.node(0)] if replica == "running" else []))
    await erase_aof(rig, 0, kept=0.5)
    assert f"over from {rig.node(0)}" in rig.stderr("start")
    assert_no_key_is_lost(rig)


@pytest.mark.sampled("standalone")
@every_mode
async def test_a_replica_replaces_a_primary_whose_aof_ends_with_zeros(processes):
    create_with_keys(processes)
    processes.kill()
    await erase_aof(processes, 0, kept=0.5, padding=bytes(4096))
    assert f"over from {processes.node(0)}" in processes.stderr("start")
    assert not list(processes.directory.glob("*/kept-*"))
    assert_no_key_is_lost(processes)


@pytest.mark.sampled("sentinel")
@every_mode
async def test_the_longer_aof_wins_despite_timestamps_and_transactions_that_publish(processes):
    rig = processes
    rig.ok("--nodes", 2, "--replicas", 1, "--set", "aof-timestamp-enabled=yes", *without_elections(rig))
    rig.ok("cli", "EVAL", "redis.call('SET', KEYS[1], 1) redis.call('PUBLISH', 'done', 1)", 1, "result")
    rig.ok("cli", "DEL", "result")
    rig.fill()
    rig.await_replicas()
    rig.kill()
    await erase_aof(rig, 0, kept=0.5)
    rig.ok("start")
    assert_no_key_is_lost(rig)


@pytest.mark.sampled("standalone")
@every_mode
async def test_the_aof_of_a_replaced_primary_is_kept_if_its_replica_starts_alone(processes):
    rig = processes
    create_with_keys(rig)
    rewrite_aof(rig.ports()[0])
    rig.ok("cli", "SET", "last", "1")
    rig.await_replicas()
    rig.kill()
    await erase_aof(rig, 0)
    await erase_aof(rig, 1, kept=0.5)
    rig("start", "--node", 1, "--timeout", 3)
    rig.ok("start")
    assert len(list((rig.directory / rig.node(0)).glob("kept-*/*.base.rdb"))) == 1


@pytest.mark.sampled("process-standalone")
@every_mode
async def test_a_copy_that_cannot_be_compared_is_kept_after_a_crash(rig):
    create_with_keys(rig, *without_elections(rig))
    rig.ok("stop")
    assert "warning" not in rig.stderr("start")  # the replica now has all keys in its base file
    rig.ok("kill", rig.node(0), "--no-wait")
    assert "warning" not in rig.stderr("heal")
    rig.kill(rig.node(0))
    await erase_aof(rig, 0, kept=0.5)
    assert f"{rig.node(1)} may have other writes: its AOF is kept" in rig("start").stderr


@pytest.mark.sampled("cluster")
@every_mode
def test_a_crash_of_all_servers_with_equal_aofs_changes_nothing(processes):
    create_with_keys(processes)
    processes.kill()
    assert "warning" not in processes.stderr("start")
    assert processes.primaries() == [processes.node(0)]


@pytest.mark.sampled("cluster")
@every_mode
async def test_a_replica_replaces_a_primary_that_has_lost_all_writes_since_a_rewrite(processes):
    rig = processes
    rig.ok("--nodes", 2, "--replicas", 1)
    port, _ = rig.ports()
    rig.ok("cli", "SET", "deleted", "1")
    rewrite_aof(port)
    rig.fill()
    rig.ok("cli", "DEL", "deleted")
    rig.await_replicas()
    rig.kill()
    await erase_aof(rig, 0)
    assert "its AOF is kept" in rig.stderr("start")
    assert_no_key_is_lost(rig)


@pytest.mark.sampled("cluster-frozen-emptied", "cluster-restarted-deleted", "standalone-stopped-emptied")
@pytest.mark.parametrize("aof", ["emptied", "deleted"])
@pytest.mark.parametrize("stale", ["stopped", "frozen", "restarted"])
@every_mode
async def test_the_replica_with_the_latest_writes_takes_over(processes, stale, aof):
    rig = processes
    rig.ok("--nodes", 3, "--replicas", 2, *without_elections(rig))
    port, _, latest = rig.ports()
    rig.fill()
    rig.await_replicas()
    rig.ok("freeze" if stale == "frozen" else "kill", rig.node(1), "--no-wait")
    ask(port, "CLIENT", "KILL", "TYPE", "replica")
    ask(port, "DEL", ask(port, "RANDOMKEY"))
    until(lambda: ask(latest, "DBSIZE") == KEYS - 1)
    rig.kill(rig.node(0), rig.node(2))
    if aof == "emptied":
        await erase_aof(rig, 0)
    else:
        shutil.rmtree(aof_directory(rig, 0))
    if stale == "restarted":
        rig("start", "--node", 1, "--timeout", 3)
        rig("start", "--node", 0, "--timeout", 3)
    rig.ok("start")
    assert rig.primaries() == [rig.node(2)]
    assert [ask(port, "DBSIZE") for port in rig.ports()] == [KEYS - 1] * 3


@pytest.mark.sampled("cluster-running")
@pytest.mark.parametrize("others", ["running", "stopped"])
@every_mode
async def test_a_former_primary_replaces_its_successor_with_an_empty_aof(processes, others):
    rig = processes
    create_with_keys(rig, shards=3)
    [successor] = [node["index"] for node in rig.nodes() if node["primary"] == rig.node(0)]
    rig.ok("kill", rig.node(0), "--promote")
    rig.ok("stop", *(("--node", successor) if others == "running" else ()))
    await erase_aof(rig, successor)
    rig.ok("start")
    assert_no_key_is_lost(rig)


async def test_a_former_primary_that_cannot_learn_of_the_failover_is_not_erased(processes):
    rig = processes
    create_with_keys(rig)
    rig.ok("kill", rig.node(0), "--promote")
    rig.ok("stop")
    await erase_aof(rig, 1)
    for _ in range(2):
        [advised] = re.findall(r" (remove-node .*?)`", rig.error(4, "data-loss", "start"))
    rig.ok(*advised.split())
    rig.ok("add-node")
    assert_no_key_is_lost(rig)


@pytest.mark.sampled("process-cluster-stopped", "process-standalone-restarted", "docker-sentinel-stopped")
@pytest.mark.parametrize("replica", ["stopped", "restarted"])
@every_mode
def test_a_stale_replica_does_not_undo_flushall(rig, replica):
    create_with_keys(rig, *without_elections(rig))
    port, replica_port = rig.ports()
    rig.ok("stop", "--node", 1)
    ask(port, "FLUSHALL")
    rewrite_aof(port)
    rig.ok("kill", rig.node(0), "--no-wait")
    # With Sentinels, `start` refuses a stale replica.
    is_restarted = replica == "restarted" and rig.mode != "sentinel"
    if is_restarted:
        rig("start", "--node", 1, "--timeout", 3)
        rewrite_aof(replica_port)
    # That rewrite looks like a full sync, whose keys the primary may have lost in its crash.
    warnings = re.findall(r"warning: (.*?):", rig.stderr("start"))
    kept = f"using the data from {rig.node(0)}, but {rig.node(1)} may have other writes"
    assert warnings == ([kept] if is_restarted else [])
    assert [ask(port, "DBSIZE") for port in rig.ports()] == [0, 0]


@pytest.mark.sampled("standalone")
@every_mode
def test_a_manifest_with_quoted_file_names_is_not_corrupt(processes):
    create_with_keys(processes, "--set", "appendfilename=données.aof")
    processes.ok("stop")
    assert "warning" not in processes.stderr("start")
    assert_no_key_is_lost(processes)


@pytest.mark.sampled("docker-cluster-0", "process-sentinel-0", "process-standalone-1")
@pytest.mark.parametrize("index", [0, 1])
@every_mode
async def test_a_node_with_a_corrupt_manifest_gets_a_full_sync(rig, index):
    create_with_keys(rig, shards=3 if rig.runtime == "process" else 1)
    rig.ok("stop")
    runtime = runtime_for(ClusterSpec(**rig.spec()), rig.runtime)
    await runtime.put(rig.name, rig.node(index), {aof_manifest_path({}): b"neither a file nor a number"})
    rig.ok("start")
    assert_no_key_is_lost(rig)
    assert "damaged" not in rig.stderr("restart", "--node", index)
    assert rig.kept()


@pytest.mark.sampled("cluster-kill", "standalone-kill", "sentinel-stop")
@pytest.mark.parametrize("ending", ["stop", "kill"])
@every_mode
def test_the_aof_of_a_running_primary_is_deleted(processes, ending):
    rig = processes
    create_with_keys(rig, shards=3)
    shutil.rmtree(aof_directory(rig, 0))
    if ending == "stop":
        rig.ok("stop")
    else:
        rig.kill(rig.node(0))
    rig.ok("start")
    assert_no_key_is_lost(rig)


@pytest.mark.sampled("standalone")
@every_mode
def test_start_does_not_replace_a_running_server_whose_directory_was_deleted(processes):
    rig = processes
    rig.ok("--nodes", 2, "--replicas", 1)
    primary, _ = rig.ports()
    rig.ok("stop", "--node", 1)
    ask(primary, "SET", "kept", "1")
    shutil.rmtree(rig.directory / rig.node(0))
    try:
        rig.error(4, "data-loss", "start")
        assert ask(primary, "EXISTS", "kept")
    finally:
        rig.ok("delete")


def start_with_corrupt_aof(rig):
    """Return the command that `start` advises for a single server whose AOF ends with garbage."""
    rig.ok("--nodes", 1)
    rig.fill()
    rig.ok("stop")
    [file] = aof_directory(rig, 0).glob("*.incr.aof")
    file.write_bytes(file.read_bytes() + b"garbage\r\n")
    [advised] = re.findall(r"`(\w+-check-aof .*?)`", rig.fails(5, "start"))
    return advised


@pytest.mark.sampled("standalone", "cluster")
@every_mode
def test_the_doctor_advises_the_same_repair_as_start(processes):
    assert start_with_corrupt_aof(processes) in processes("doctor", "--output", "json").stdout


@pytest.mark.sampled("standalone-valkey-9.1", "cluster-redis-7.0")
@pytest.mark.parametrize("version", VERSIONS)
@every_mode
def test_the_advised_command_repairs_a_corrupt_aof(tmp_path, version, mode):
    with open_rig("process", tmp_path / "state", version, mode) as rig:
        advised = start_with_corrupt_aof(rig)
        # A server is its own checker if it runs under that name.
        server = find_server(version)
        subprocess.run(shlex.split(advised), executable=server, input=b"y\n", check=True, capture_output=True)
        rig.ok("start")
        assert rig.kept()


@pytest.mark.sampled("process-cluster", "docker-standalone")
@every_mode
def test_a_primary_whose_keys_were_deleted_remains_the_primary(rig):
    create_with_keys(rig)
    rig.ok("cli", "FLUSHALL")
    # After this full sync, only the replica's AOF mentions the deleted keys.
    rig.ok("kill", "--promote")
    rig.ok("heal")
    rig.ok("stop")
    assert "warning" not in rig.stderr("start")
    assert rig.primaries() == [rig.node(0)]
