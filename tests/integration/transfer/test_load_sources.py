"""The sources that people have: URLs, pipes, servers of Redis, and managed servers that send no snapshot."""

import gzip
import os
import subprocess

import pytest
import redis

from tests.support.commands.rigs import open_rig
from tests.support.network.free_ports import free_block
from tests.support.raw_client import ask
from tests.support.snapshots import Entry, snapshot
from tests.support.value_types import EXPIRY_MS, LIBRARY, address, assert_contents, contents, write_every_type
from tests.support.waiting import until
from valkey_bootstrap import blocking
from valkey_bootstrap.operations.security.certificates import make_ca, make_certificate
from valkey_bootstrap.operations.transfer.source_summary import missing_shards
from valkey_bootstrap.planning.slots import key_slots

pytestmark = pytest.mark.servers

MANAGED = [word for name in ("PSYNC", "SYNC", "REPLCONF", "CONFIG") for word in ("--rename-command", name, "")]


def test_a_server_without_psync_is_read_key_by_key(standalone, processes):
    source = standalone("valkey-9.1", *MANAGED)
    write_every_type(source, expiring_fields=True)
    wanted = contents(source)
    assert "is not a point-in-time copy" in processes.stderr("--nodes", 2, "--from", address(source))
    with redis.RedisCluster("127.0.0.1", processes.ports()[0], protocol=2) as client:
        # The remaining TTL is the only form of expiry that every server reports.
        assert abs(client.pexpiretime("later") - wanted[b"later"][1]) < 5000
        client.pexpireat("later", wanted[b"later"][1])
    assert_contents(processes, wanted, expiring_fields=True)
    source.execute_command("ACL", "SETUSER", "default", "-dump", "-pttl")
    assert ": +dump +pttl;" in processes.error(5, "refused", "load", address(source))


def test_functions_that_cannot_be_read_are_an_error_only_if_there_are_any(standalone, processes):
    source = standalone("valkey-9.1", *MANAGED)
    source.set("a", 1)
    source.execute_command("ACL", "SETUSER", "default", "-function|list")
    processes.ok("--nodes", 1, "--from", address(source))
    source.function_load(LIBRARY)
    assert "+function|list" in processes.error(5, "refused", "reset", processes.name)
    assert processes.ask("valkey0", "GET", "a") == "1"


def test_the_snapshots_of_some_shards_need_keep_going(processes, tmp_path):
    processes.ok("--nodes", 3)
    processes.fill()
    processes.ok("save", tmp_path / "saved")
    first, second, third = sorted((tmp_path / "saved").glob("*.rdb"))
    reset = ("reset", processes.name, "--from", first, "--from", third)
    assert "the snapshot of a shard is missing" in processes.error(2, "bad-source", *reset)
    assert processes.kept()
    processes.ok("reset", processes.name, "--empty")
    processes.ok("load", first, third, "--keep-going")
    processes.ok("load", second, "--keep-going")
    assert processes.kept()


@pytest.mark.parametrize("version", ["valkey-9.1", pytest.param("redis-8.8", marks=pytest.mark.thorough)])
def test_regular_keys_of_a_standalone_server_are_no_missing_shard(standalone, processes, tmp_path, version):
    source = standalone(version)
    keys = [f"user:{number * 1000}:profile".encode() for number in range(200)]
    assert missing_shards(set(key_slots(keys)))
    source.mset(dict.fromkeys(keys, 1))
    source.save()
    assert "warning" not in processes.stderr("--mode", "standalone", "--from", tmp_path / "dump.rdb")
    assert processes.ask("valkey0", "DBSIZE") == len(keys)


@pytest.mark.thorough
def test_a_snapshot_is_checked_by_its_types(standalone, processes, tmp_path):
    source = standalone("redis-8.8")
    write_every_type(source, expiring_fields=True)
    source.execute_command("VADD", "vectors", "VALUES", 1, 1, "a")
    source.save()
    stderr = processes.error(2, "bad-source", "--nodes", 1, "--from", tmp_path / "dump.rdb")
    for words in ("`fields` (hash with expiring fields)", "`stream2`", "`vectors` (vector set)", "Redis 8.8"):
        assert words in stderr
    processes.assert_nothing_left()
    source.delete("fields", "stream2", "stream700", "vectors")
    processes.ok("--nodes", 2, "--from", address(source))
    assert_contents(processes, contents(source))

    processes.ok("save", tmp_path / "saved")
    with open_rig("process", tmp_path / "older", "valkey-8.1") as older:
        older.ok("--nodes", 1, "--from", tmp_path / "saved")
        assert_contents(older, contents(source))


def test_many_small_keys_arrive_and_those_that_exist_stay(standalone, processes, tmp_path):
    source = standalone()
    with source.pipeline(transaction=False) as pipe:
        for number in range(100):
            pipe.set(f"number{number}", (number - 50) * 997).set(f"{{tag}}{number}", "ab" * number)
            pipe.set(f"random{number}", os.urandom(number * 3)).set(f"later{number}", "x", pxat=EXPIRY_MS)
            pipe.hset(f"hash{number}", "a", number).rpush(f"list{number}", "a").sadd(f"set{number}", number)
        # Only a file of this size is read in batches of keys.
        pipe.set("large", os.urandom(1 << 20)).function_load(LIBRARY).save().execute()
    wanted = contents(source)
    processes.ok("--nodes", 2, "--from", tmp_path / "dump.rdb")
    assert_contents(processes, wanted)
    assert "cmdstat_msetnx" in processes.ask("valkey0", "INFO", "commandstats")

    processes.ok("call", "FLUSHALL")
    processes.ok("call", "SET", "number7", "own")
    loaded = processes.json("load", tmp_path / "dump.rdb")
    assert (loaded["keys"], loaded["existing"]) == (len(wanted) - 1, 1)
    assert "own" in processes.ok("call", "GET", "number7")
    processes.ok("call", "ACL", "SETUSER", "default", "-mset")
    assert processes.json("load", tmp_path / "dump.rdb", "--replace")["keys"] == len(wanted)
    assert_contents(processes, wanted)


def test_a_url_has_the_credentials_and_the_database(standalone, processes):
    source = standalone(password="nee/dle")
    source.mset({"a": 1, "b": 2})
    source.move("b", 3)
    url = f"redis://default:nee%2Fdle@{address(source)}"
    stderr = processes.stderr("--nodes", 1, "--from", f"{url}/3")
    assert "1 key in database 0" in stderr
    assert processes.ask("valkey0", "KEYS", "*") == ["b"]
    stderr += processes.error(2, "bad-source", "load", url)
    stderr += processes.error(5, "login-failed", "load", url.replace("dle", "dles"))
    assert "dle" not in stderr


def test_a_source_that_wants_a_client_certificate(standalone, processes, tmp_path):
    issuer = make_ca("source")
    files = dict(zip(("ca", "cert", "key"), (issuer[0], *make_certificate(issuer, "a", ["127.0.0.1"])), strict=True))
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    port = free_block(1)
    tls = ("--tls-port", str(port), "--tls-ca-cert-file", "ca", "--tls-cert-file", "cert", "--tls-key-file", "key")
    standalone("valkey-9.1", *tls).set("a", 1)
    processes.ok("--nodes", 1)
    load = ("load", f"rediss://127.0.0.1:{port}")
    assert "--from-tls-ca" in processes.fails(5, *load)
    assert "--from-tls-cert and --from-tls-key" in processes.fails(5, *load, "--from-tls-ca", tmp_path / "ca")
    assert processes.json(*load, *(f"--from-tls-{name}={tmp_path / name}" for name in files))["keys"] == 1


def test_standard_input(processes):
    argv = processes.command.argv("--nodes", 1, "--from", "-")
    packed = gzip.compress(snapshot(Entry("a")))
    subprocess.run(argv, input=packed, env=processes.command.env(), capture_output=True, check=True)
    assert processes.ask("valkey0", "GET", "a") == "saved"


def test_no_node_is_flagged_while_it_takes_a_large_value(processes, tmp_path):
    (tmp_path / "dump.rdb").write_bytes(snapshot(Entry("a", "x" * 2**19)))
    cluster = blocking.create(**processes.spec(nodes=2, replicas=1))
    seen = []

    def timeouts():
        return [ask(port, "CONFIG", "GET", "cluster-node-timeout") for port in processes.ports()]

    def observe(event):
        if event.name == "phase.started" and event.fields["phase"] == "fill":
            seen.extend(timeouts())

    before = timeouts()
    cluster.load(tmp_path / "dump.rdb", observer=observe)
    assert ["60000" in str(each) for each in seen] == [True, True]
    assert timeouts() == before


@pytest.mark.core
def test_a_save_during_a_move_has_every_key_once(processes, tmp_path):
    processes.ok("--nodes", 2, "--set", "enable-debug-command=yes")
    processes.fill()
    first, second = processes.ports()
    # This keeps the move going, as much data would.
    ask(first, "DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", 1)
    ask(first, "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 0, 2000, "NODE", ask(second, "CLUSTER", "MYID"))
    until(lambda: "waiting-to-pause" in str(ask(first, "CLUSTER", "GETSLOTMIGRATIONS")))
    assert "warning" not in processes.stderr("save", tmp_path / "saved")
    with open_rig("process", tmp_path / "copy") as copy:
        copy.ok("--nodes", 1, "--from", tmp_path / "saved")
        assert copy.kept()


@pytest.mark.parametrize(
    ("mode", "version"), [("cluster", "valkey-9.1"), ("cluster", "redis-7.0"), ("standalone", "valkey-9.1")]
)
def test_the_next_command_restores_the_settings_of_a_killed_save(mode, version, tmp_path):
    with open_rig("process", tmp_path / "state", version, mode) as rig:
        rig.ok("--nodes", 1)
        (port,) = rig.ports()
        before = ask(port, "CONFIG", "GET", "repl-diskless-sync-delay")
        ask(port, "SET", "key", 1)
        ask(port, "CONFIG", "SET", "rdb-key-save-delay", 2_000_000)
        rig.disturbed("save", tmp_path / "saved", when=is_waiting_for_snapshots, then=lambda process: process.kill())
        ask(port, "CONFIG", "SET", "rdb-key-save-delay", 0)
        rig.ok("heal")
        assert ask(port, "CONFIG", "GET", "repl-diskless-sync-delay") == before
        assert rig.json("set")["by_hand"] == {}
        rig.assert_well()


def is_waiting_for_snapshots(event):
    return (event["event"], event.get("phase")) == ("phase.progressed", "save")


def test_a_killed_save_can_be_repeated_but_other_files_stay(processes, tmp_path):
    processes.ok("--nodes", 1)
    directory = tmp_path / "saved"
    directory.mkdir()
    for name in ("valkey0.part", "film.part"):
        (directory / name).touch()
    processes.error(4, "folder-taken", "save", directory)
    (directory / "film.part").unlink()
    processes.ok("save", directory)
    assert {file.name for file in directory.iterdir()} == {"valkey0.rdb", "saved.json"}
    processes.error(4, "folder-taken", "save", directory)
