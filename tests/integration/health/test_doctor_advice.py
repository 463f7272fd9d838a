"""Pasted in order, the repairs from one doctor run heal real servers, and lose no key without a warning."""

from __future__ import annotations

import shutil

import psutil
import pytest
import redis

from tests.support.commands.timing import FAILOVER_TIMEOUT
from tests.support.doctor_advice import advice_in, causes_in, doctor_report, run_suggested_commands
from tests.support.external_servers import ExternalServers
from tests.support.raw_client import ask, nodes_known_to, rewrite_aof, setting
from tests.support.waiting import until

pytestmark = pytest.mark.servers

KEYS = 300
SLOT_OF_B = 3300


@pytest.fixture
def servers(tmp_path):
    pool = ExternalServers(tmp_path / "servers")
    yield pool
    pool.close()


def write(port):
    with redis.RedisCluster("127.0.0.1", port) as client:
        for number in range(KEYS):
            client.set(f"key{number}", number)


def readable(port):
    with redis.RedisCluster("127.0.0.1", port) as client:
        return sum(client.exists(f"key{number}") for number in range(KEYS))


def create_managed(command, *flags):
    """Create a cluster with keys, and return its ports."""
    created = command.json(*flags, "--base-port", "auto")
    ports = [int(node["addresses"]["host"].rpartition(":")[2]) for node in created["nodes"]]
    write(ports[0])
    return ports


def form_external(command, servers, shards, size, *settings):
    """Form a cluster with keys, and return its servers by shard."""
    quick = ("cluster-node-timeout", str(FAILOVER_TIMEOUT))
    by_shard = [[servers.start(*quick, *settings) for _ in range(size)] for _ in range(shards)]
    command.ok("form", *(f"--shard={','.join(server.address for server in shard)}" for shard in by_shard))
    write(by_shard[0][0].port)
    return by_shard


def addresses(servers):
    return [server.address for server in servers.started]


def await_failure(witness, dead):
    until(lambda: "fail" in nodes_known_to(witness.port)[dead].flags)


@pytest.mark.parametrize("lost", ["disk", "nodes.conf"])
def test_a_primary_without_a_replica_comes_back_without_its_files(command, servers, lost):
    (first,), _, (third,) = form_external(command, servers, 3, 1)
    its_keys = ask(third.port, "DBSIZE")
    old_id = ask(third.port, "CLUSTER", "MYID")
    ask(third.port, "SAVE")
    third.end()
    (third.directory / "nodes.conf").unlink()
    if lost == "disk":
        (third.directory / "dump.rdb").unlink()
    third.restart()
    assert third.await_start()
    until(lambda: "noaddr" in nodes_known_to(first.port)[old_id].flags)
    diagnosis = run_suggested_commands(command, *addresses(servers))
    assert doctor_report(command, *addresses(servers))["findings"] == []
    assert ("discard the keys in slots 10923-16383" in advice_in(diagnosis)) == (lost == "disk")
    assert readable(first.port) == (KEYS - its_keys if lost == "disk" else KEYS)


def test_a_primary_is_gone_and_its_replica_may_not_be_promoted(command, servers):
    (primary, replica), *_ = form_external(command, servers, 3, 2, "cluster-replica-no-failover", "yes")
    until(lambda: ask(replica.port, "DBSIZE") == ask(primary.port, "DBSIZE"))
    dead = ask(primary.port, "CLUSTER", "MYID")
    primary.end()
    await_failure(replica, dead)
    advice = advice_in(run_suggested_commands(command, *addresses(servers)))
    assert advice.index(" failover ") < advice.index("cluster-replica-no-failover no"), "an election would race with it"
    assert causes_in(doctor_report(command, replica.address)) == {"redundancy"}
    assert readable(replica.port) == KEYS


def test_a_frozen_server_on_this_machine_is_not_given_up(command, servers):
    _, (frozen,) = form_external(command, servers, 2, 1)
    process = psutil.Process(ask(frozen.port, "INFO", "server")["process_id"])
    process.suspend()
    try:
        advice = advice_in(doctor_report(command, *addresses(servers)))
    finally:
        process.resume()
    assert advice == f"resume it: `kill -CONT {process.pid}`"


def test_a_replica_with_other_keys_is_resynced(command, servers):
    (primary, replica), *_ = form_external(command, servers, 3, 2)
    until(lambda: ask(replica.port, "DBSIZE") == ask(primary.port, "DBSIZE"))
    ask(replica.port, "CONFIG", "SET", "replica-read-only", "no")
    ask(replica.port, "FLUSHALL")
    assert causes_in(run_suggested_commands(command, primary.address)) == {"copy-differs"}
    command.ok("failover", replica.address)
    assert readable(replica.port) == KEYS
    assert setting(replica.port, "replica-read-only") == "yes"


def test_the_link_to_an_emptied_primary_is_repaired_after_its_replica_was_promoted(command, servers):
    (primary, replica), *_ = form_external(command, servers, 2, 2)
    until(lambda: ask(replica.port, "DBSIZE") == ask(primary.port, "DBSIZE"))
    ask(replica.port, "CONFIG", "SET", "masterauth", "needless")
    primary.end()
    (primary.directory / "dump.rdb").unlink(missing_ok=True)
    primary.restart()
    assert primary.await_start()
    assert {"last-copy", "replica-login"} <= causes_in(run_suggested_commands(command, primary.address))
    command.ok("wait", primary.address)
    assert readable(primary.port) == KEYS


def test_keys_that_a_broken_move_has_left_behind(command):
    owner, other = create_managed(command, "--nodes", 2)
    ask(owner, "SET", "{b}", "value")
    ask(other, "CLUSTER", "SETSLOT", SLOT_OF_B, "IMPORTING", ask(owner, "CLUSTER", "MYID"))
    ask(owner, "MIGRATE", "127.0.0.1", other, "{b}", 0, 5000)
    ask(other, "CLUSTER", "SETSLOT", SLOT_OF_B, "STABLE")
    diagnosis = doctor_report(command)
    assert causes_in(diagnosis) == {"stray-keys", "few-primaries"}
    run_suggested_commands(command)
    assert command.ok("call", "--quiet", "GET", "{b}").endswith("value\n")


def test_a_full_sync_that_is_aborted_repeatedly(command):
    small = ("--set", "client-output-buffer-limit=replica 256kb 256kb 0", "--set", "repl-backlog-size=16kb")
    primary, replica = create_managed(
        command, "--nodes", 2, "--replicas", 1, "--set", "repl-diskless-sync-delay=0", *small
    )
    ask(primary, "CONFIG", "SET", "rdb-key-save-delay", 100_000)

    def has_sync_restarted():
        if ask(primary, "INFO", "stats")["sync_full"] >= 4:
            return True
        # This aborts a full sync only once its own snapshot has started, rather than that of the previous sync.
        ask(primary, "SET", "large", "x" * 900_000)
        return False

    until(has_sync_restarted)
    until(lambda: ask(primary, "INFO", "persistence")["rdb_bgsave_in_progress"])
    first, second, *_ = doctor_report(command)["steps"]
    assert first["text"].endswith("`valkey-bootstrap set valkey 'client-output-buffer-limit=replica 256mb 0 0'`")
    assert second["text"].endswith("`valkey-bootstrap wait valkey`")
    assert ask(replica, "INFO", "replication")["master_link_status"] == "down"


def test_more_memory_survives_a_failover(command):
    primary, _ = create_managed(command, "--nodes", 2, "--replicas", 1, "--set", "maxmemory=6mb")
    ask(primary, "SETRANGE", "large", 8_000_000, "x")
    step, *_ = doctor_report(command)["steps"]
    subcommand, *words = step["text"].removesuffix("`").partition("`valkey-bootstrap ")[2].split()
    assert subcommand == "set"
    command.ok(subcommand, *words)
    command.ok("failover", "valkey1")
    command.ok("status", "--exit-code")


DAMAGES = {
    "missing": lambda directory: next(directory.glob("appendonlydir/*.incr.aof")).unlink(),
    "empty-base": lambda directory: next(directory.glob("appendonlydir/*.base.rdb")).write_bytes(b""),
    "empty-list": lambda directory: next(directory.glob("appendonlydir/*.manifest")).write_bytes(b""),
    "torn-nodes-conf": lambda directory: (directory / "nodes.conf").write_text("1f0c 127.0.0.1"),
    "no-nodes-conf": lambda directory: (directory / "nodes.conf").unlink(),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_server_that_cannot_read_its_files_keeps_or_gets_its_keys(command, damage):
    """Without its `nodes.conf`, it needs no replica for that."""
    replicas = 0 if "nodes-conf" in damage else 1
    ports = create_managed(command, "--nodes", 2, "--replicas", replicas)
    rewrite_aof(ports[0])
    command.ok("stop", "--node", "valkey0")
    DAMAGES[damage](command.root / "valkey" / "valkey0")
    assert "`valkey-bootstrap start valkey`" in advice_in(doctor_report(command))
    started = command("start")
    assert started.returncode == 0, started.stderr
    assert ("took over from valkey0" if replicas else "rebuilt it") in started.stderr
    assert readable(ports[0]) == KEYS


@pytest.mark.parametrize("damage", ["folder", "garbage"])
def test_discarding_the_only_copy_is_stated_plainly(command, damage):
    ports = create_managed(command, "--nodes", 3, "--set", f"cluster-node-timeout={FAILOVER_TIMEOUT}")
    its_keys = ask(ports[2], "DBSIZE")
    command.ok("stop", "--node", "valkey2")
    directory = command.root / "valkey" / "valkey2"
    if damage == "folder":
        shutil.rmtree(directory)
    else:
        next(directory.glob("appendonlydir/*.incr.aof")).write_text("garbage\r\n")
        command.fails(5, "start")
    assert "discard the keys in slots 10923-16383" in advice_in(run_suggested_commands(command))
    assert doctor_report(command)["findings"] == []
    assert readable(ports[0]) == KEYS - its_keys
