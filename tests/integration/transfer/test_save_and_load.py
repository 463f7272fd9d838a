"""`save`, `load` and `--from` on real servers: data arrives as it was, or nothing is loaded."""

import json
import signal
import subprocess
import sys

import pytest

from tests.support.commands.rigs import open_rig
from tests.support.prerequisites import VERSIONS
from tests.support.raw_client import ask
from tests.support.value_types import EXPIRY_MS, LIBRARY, address, assert_contents, contents, write_every_type
from tests.support.waiting import read_stderr_until
from valkey_bootstrap import NodeFailed, blocking

pytestmark = pytest.mark.servers


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.sampled("valkey-9.1", "redis-7.0")
def test_a_running_server_arrives_as_it_was_and_stays(version, standalone, processes, tmp_path):
    source, fields = standalone(version, password="secret"), version == "valkey-9.1"
    write_every_type(source, expiring_fields=fields)
    wanted = contents(source)
    (tmp_path / "password").write_text("secret")
    assert "--from-password-file" in processes.error(5, "login-failed", "--nodes", 2, "--from", address(source))
    processes.ok("--nodes", 2, "--from", address(source), "--from-password-file", tmp_path / "password")
    assert_contents(processes, wanted, expiring_fields=fields)
    assert (contents(source), (tmp_path / "dump.rdb").exists()) == (wanted, False)


@pytest.mark.sampled("docker")
def test_saved_data_fits_another_number_of_shards(rig, standalone, tmp_path):
    source, directory = standalone("valkey-9.1", "--enable-debug-command", "local"), tmp_path / "saved"
    write_every_type(source, expiring_fields=True)
    wanted = contents(source)
    # The snapshot has expired keys and fields, since the server does not expire them actively.
    source.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    source.set("soon", 1, px=1)
    source.hset("soon gone", "a", 1)
    source.execute_command("HPEXPIRE", "soon gone", 1, "FIELDS", 1, "a")
    source.save()
    rig.ok("--nodes", 2, "--tls", "--user", "app", "--generate-password")
    loaded = rig.json("load", tmp_path / "dump.rdb")
    assert (loaded["keys"] + loaded["expired"], loaded["expired"] > 0) == (len(wanted) + 2, True)
    saved = rig.json("save", directory, "--same-moment")
    assert (len(saved["files"]), saved["paused"] is not None) == (2, True)
    assert {file.stat().st_mode & 0o777 for file in directory.glob("*.rdb")} == {0o600}
    assert rig.json("set")["by_hand"] == {}
    with open_rig("process", tmp_path / "other") as other:
        other.ok("--nodes", 3, "--from", directory)
        assert_contents(other, wanted, expiring_fields=True)
        other.assert_well()
        status = rig.json("status")
        auth_flags = ("--from-user", "app", "--from-password-file", status["login"]["password_file"])
        protected = (status["nodes"][0]["addresses"]["host"], *auth_flags, "--from-tls-ca", status["tls"]["ca_file"])
        assert other.json("load", *protected, "--replace")["keys"] == len(wanted)
        with open_rig("process", tmp_path / "third") as third:
            for port in other.ports():
                ask(port, "CONFIG", "SET", "repl-diskless-sync", "no")
            third.ok("--nodes", 1, "--from", f"127.0.0.1:{other.ports()[-1]}")
            assert_contents(third, wanted, expiring_fields=True)


def test_sources_that_do_not_fit_are_refused_before_a_cluster_exists(standalone, processes, tmp_path):
    source = standalone("valkey-9.1")
    source.mset({f"key{number}": number for number in range(1000)})
    source.save()
    whole = (tmp_path / "dump.rdb").read_bytes()
    source.move("key1", 3)
    source.save()
    files = {"whole.rdb": whole, "cut.rdb": whole[:-100], "changed.rdb": whole.replace(b"key500", b"kez500")}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    for names, reason in {
        "cut.rdb": "truncated",
        "changed.rdb": "damaged",
        "dump.rdb": "cluster-databases=4",
        "whole.rdb dump.rdb": "dump.rdb` both have keys",
    }.items():
        sources = [word for name in names.split() for word in ("--from", tmp_path / name)]
        assert reason in processes.error(2, "bad-source", "--nodes", 1, *sources)
    processes.assert_nothing_left()

    processes.ok("--nodes", 1, "--set", "cluster-databases=4", "--from", tmp_path / "dump.rdb")
    assert set(processes.ask("valkey0", "INFO", "keyspace")) == {"db0", "db3"}


KILLED_CREATION = """
import json, os, signal, sys
from valkey_bootstrap import blocking
from valkey_bootstrap.operations.transfer import batches

def die_after_a_batch(event):
    if event.name == "phase.progressed" and event.fields["phase"] == "fill":
        os.kill(os.getpid(), signal.SIGKILL)

batches.BATCH_KEYS = 10
blocking.create(**json.loads(sys.argv[1]), observer=die_after_a_batch)
"""
"""A script that kills itself. A signal from outside could arrive after the last key."""


def test_a_killed_creation_continues_and_keys_that_exist_stay(standalone, processes, tmp_path):
    source, keys = standalone(), 100
    for number in range(keys):
        source.set(f"key{number}", number, pxat=EXPIRY_MS)
    source.save()
    create = ("--nodes", 1, "--from", tmp_path / "dump.rdb")
    spec = json.dumps(processes.spec(nodes=1, from_=str(tmp_path / "dump.rdb")))
    assert subprocess.run([sys.executable, "-c", KILLED_CREATION, spec], check=False).returncode == -signal.SIGKILL
    (port,) = processes.ports()
    assert ask(port, "DBSIZE") == 10
    assert "not fully loaded" in processes.json("status")["unfinished"]
    with processes.start("wait", "--progress", "json") as waiting:
        read_stderr_until(waiting, "seed data is missing")
        waiting.send_signal(signal.SIGKILL)
    processes.ok(*create)
    processes.assert_well()
    assert ask(port, "DBSIZE") == keys

    ask(port, "SET", "key1", "new")
    ask(port, "DEL", "key2")
    assert "keeps its data" in processes.stderr(*create)
    loaded = processes.json("load", tmp_path / "dump.rdb")
    assert (loaded["keys"], loaded["existing"], ask(port, "GET", "key1")) == (1, keys - 1, "new")
    assert (processes.json("load", tmp_path / "dump.rdb", "--replace")["keys"], ask(port, "GET", "key1")) == (keys, "1")


def test_commands_run_until_the_first_error_and_a_reset_restores_them(processes, tmp_path):
    lines = ["# seed", "", 'SET "a b" "\\x41\\n"', """hset user:1 json '{"a": 1}'""", "INCR n", "INCR n"]
    lines += [f"RPUSH list{number % 7} {number}" for number in range(3000)]
    lines += [f"FUNCTION LOAD {json.dumps(LIBRARY)}", "EVAL \"redis.call('DEL', KEYS[1])\" 1 list0", "SADD list0 x"]
    (tmp_path / "seed.txt").write_bytes("\r\n".join(lines).encode("utf-8-sig"))
    with (
        blocking.cluster(**processes.spec(nodes=2), from_=tmp_path / "seed.txt") as cluster,
        cluster.client() as client,
    ):
        first = contents(client)
        assert (client.get("a b"), client.hget("user:1", "json"), client.get("n")) == (b"A\n", b'{"a": 1}', b"2")
        assert client.lrange("list1", 0, -1) == [b"%d" % number for number in range(1, 3000, 7)]
        for wrong in ("RPUSH before x", "RPUSH n x", "INCR user:1", "SET x 1 NOTHING"):
            after = "".join(f"SET after{number} 1\n" for number in range(20))
            (tmp_path / "wrong.txt").write_text(f"SET before 1\n\n{wrong}\n{after}")
            with pytest.raises(NodeFailed, match=r"line 3 failed: .*; the last confirmed line is 1\nhint"):
                cluster.load(tmp_path / "wrong.txt")
            assert contents(client).keys() == {*first, b"before"}
        client.function_flush()
        cluster.reset()
        assert (contents(client), client.fcall("answer", 1, "any")) == (first, 42)


def test_each_test_begins_with_the_data(reader):
    (reader.directory / "seed.txt").write_text("SET order:1 paid\n")
    (reader.directory / "test_shop.py").write_text("""
import pytest

@pytest.fixture(scope="session")
def valkey_cluster_spec():
    return {"nodes": 1, "from_": "seed.txt"}

@pytest.mark.parametrize("turn", range(2))
def test_orders(valkey_cluster_client, turn):
    assert valkey_cluster_client.getdel("order:1") == b"paid"
    assert valkey_cluster_client.incr("n") == 1
""")
    done = reader.run(sys.executable, "-m", "pytest", "-q", "-p", "no:valkey", "--valkey-runtime", "process")
    assert "2 passed" in done.stdout, done.stdout
