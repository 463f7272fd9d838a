"""Transactions and scripts survive a restart, whatever the user default may do."""

import random
import shutil
import socket
from dataclasses import replace

import pytest
import redis

import valkey_bootstrap
from tests.support.commands.rigs import every_mode, open_rig
from tests.support.raw_client import ask
from valkey_bootstrap import blocking
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.runtimes import runtime_for

pytestmark = pytest.mark.servers

ADMIN = ("--nodes", 2, "--replicas", 1, "--user", "app", "--generate-password")
READER = "user default on nopass ~* +get +ping"
SECRET = {"VALKEY_BOOTSTRAP_PASSWORD": "secret"}
SCRIPT = "redis.call('SET', KEYS[1], 1) redis.call('SET', KEYS[2], 2)"


@pytest.fixture
def acl(tmp_path):
    def write(line):
        (tmp_path / "users.acl").write_text(line)
        return ("--acl-file", tmp_path / "users.acl")

    return write


def write_in_transaction(rig):
    rig.ok("cli", "EVAL", SCRIPT, 2, "{k}1", "{k}2")


def assert_survives_restart(rig):
    assert "manually" not in rig.stderr("stop")
    rig.ok("start")
    assert rig.ok("cli", "EXISTS", "{k}1", "{k}2") == "2\n"


def assert_default_only_reads(rig):
    for port in rig.ports():
        assert ask(port, "PING")
        with pytest.raises(redis.exceptions.NoPermissionError):
            ask(port, "DBSIZE")


@pytest.mark.sampled("cluster-None", "sentinel-user default off")
@pytest.mark.parametrize("line", [None, "user default off"])
@every_mode
def test_a_disabled_default(processes, acl, line):
    processes.ok(*ADMIN, *(acl(line) if line else ()))
    write_in_transaction(processes)
    assert_survives_restart(processes)
    with pytest.raises(redis.AuthenticationError):
        ask(processes.ports()[0], "GET", "{k}1")


@pytest.mark.sampled("process-sentinel", "docker-cluster")
@every_mode
def test_a_restricted_default(rig, acl):
    rig.ok(*ADMIN, *acl(READER))
    write_in_transaction(rig)
    assert_survives_restart(rig)
    assert_default_only_reads(rig)
    assert [user["name"] for user in rig.json("set")["users"]] == ["app", "default"]


@pytest.mark.sampled("cluster")
@every_mode
def test_a_server_without_its_files_gets_the_restricted_default(processes, acl):
    processes.ok(*ADMIN, *acl(READER))
    processes.ok("stop")
    shutil.rmtree(processes.directory / processes.node(1))
    processes.ok("start")
    assert_default_only_reads(processes)


@pytest.mark.sampled("standalone")
@every_mode
def test_a_default_that_is_the_admin_user_and_was_restricted_by_a_rewrite(processes):
    rig = processes
    rig.ok("--nodes", 2, "--replicas", 1)
    rig.ok("cli", "EVAL", "redis.call('SET', KEYS[1], 1) redis.call('APPEND', KEYS[2], 2)", 2, "{k}1", "{k}2")
    rig.ok("call", "ACL", "SETUSER", "default", "-append")
    rig.ok("call", "CONFIG", "REWRITE")
    for _ in range(2):
        assert_survives_restart(rig)
        assert "-append" in rig.ok("cli", "ACL", "LIST")
    assert "valkey-bootstrap:real" not in (rig.directory / rig.node(0) / "valkey.conf").read_text()


@pytest.mark.sampled("docker-standalone", "process-cluster")
@every_mode
async def test_a_stored_default_without_permissions(rig, acl):
    rig.ok(*ADMIN, *acl("user default off"))
    write_in_transaction(rig)
    rig.ok("call", "ACL", "SETUSER", "default", "reset")
    rig.ok("call", "ACL", "SAVE")
    assert_survives_restart(rig)
    stored = await runtime_for(ClusterSpec(**rig.spec()), rig.runtime).read(rig.name, rig.node(0), "users.acl")
    assert b"user default off ~* &* +@all\n" in stored


@pytest.mark.sampled("cluster")
@every_mode
async def test_the_next_start_restores_the_default_that_a_killed_one_left_disabled(processes, acl, monkeypatch):
    async def die(*_, **__):
        raise SystemError

    rig = processes
    rig.ok(*ADMIN, *acl(READER))
    write_in_transaction(rig)
    rig.ok("stop")
    monkeypatch.setattr("valkey_bootstrap.operations.nodes.startup_users._restore_users", die)
    with pytest.raises(SystemError):
        await (await valkey_bootstrap.attach(rig.name, **rig.where)).start()
    with pytest.raises(redis.AuthenticationError):
        ask(rig.ports()[0], "PING")
    diagnosis = rig.ok("doctor", "--quick")
    assert "left the user default with temporary rules" in diagnosis
    assert f"start {rig.name}" in diagnosis
    rig.ok("set", "--keep-users")
    rig.ok("start")
    assert_default_only_reads(rig)
    assert_survives_restart(rig)


@pytest.mark.sampled("standalone-app")
@pytest.mark.parametrize("admin", ["app", "default"])
@every_mode
def test_an_admin_user_that_may_not_change_users(processes, acl, admin):
    rig = replace(
        processes, command=replace(processes.command, environment={**processes.command.environment, **SECRET})
    )
    lines = [f"user {admin} on >secret ~* &* +@all -acl", *([READER] if admin == "app" else [])]
    rig.ok("--nodes", 2, "--replicas", 1, "--user", admin, *acl("\n".join(lines)))
    write_in_transaction(rig)
    assert_survives_restart(rig)
    assert "NOPERM" in rig("call", "ACL", "LIST").stdout


def test_a_server_that_is_still_loading_at_the_timeout_does_not_stay_without_its_default(processes, acl):
    rig = processes.in_mode("standalone")
    rig.ok("--user", "app", "--generate-password", *acl(READER), "--set", "key-load-delay=200")
    rig.ok("cli", "EVAL", "for key = 1, 20000 do redis.call('SET', key, 1) end", 0)
    rig.ok("stop")
    assert rig("start", "--timeout", 1).returncode != 0
    assert not rig.running()
    rig.ok("start")
    assert_default_only_reads(rig)
    assert rig.ok("cli", "DBSIZE") == "20000\n"


def test_an_anonymous_connection_ends_when_default_is_disabled(tmp_path, acl):
    with open_rig("process", tmp_path / "state", "redis-7.0", "standalone") as rig:
        rig.ok(*ADMIN, *acl(READER))
        with socket.create_connection(("127.0.0.1", rig.ports()[0]), timeout=30) as anonymous:
            anonymous.sendall(b"PING\r\n")
            assert anonymous.recv(100) == b"+PONG\r\n"
            rig.ok("set", *acl("user default off"))
            assert anonymous.recv(100) == b""
        write_in_transaction(rig)
        assert_survives_restart(rig)


CLUSTER_STEPS = [
    ["stop", "start"],
    ["crash", "start"],
    ["restart"],
    ["kill --key k --promote", "heal"],
    ["scale --nodes 8", "scale --nodes 6"],
    ["set tcp-backlog=400", "set --unset tcp-backlog"],
    ["set --generate-password", "set --retire-old"],
]


@pytest.mark.thorough
@pytest.mark.parametrize("line", [None, READER])
@pytest.mark.parametrize("seed", range(3))
def test_any_sequence_of_steps_on_a_cluster_of_redis_7(tmp_path, acl, line, seed):
    """`test_replication_model.py` has the other modes."""
    with open_rig("process", tmp_path / "state", "redis-7.0") as rig:
        rig.ok("--nodes", 6, "--user", "app", "--generate-password", *(acl(line) if line else ()))
        keys = []
        for turn, steps in enumerate(random.Random(seed).choices(CLUSTER_STEPS, k=5)):
            keys.append([f"{{{turn}}}{kind}" for kind in ("script1", "script2", "multi1", "multi2")])
            with redis.RedisCluster.from_url(blocking.attach(rig.name, **rig.where).url) as client:
                client.eval(SCRIPT, 2, *keys[-1][:2])
                owner = client.get_redis_connection(client.get_node_from_key(keys[-1][0]))
                for name in keys[-1][2:]:
                    owner.pipeline().set(name, 0).incr(name).execute()
            for step in steps:
                rig.kill() if step == "crash" else rig.ok(*step.split())
            assert [rig.ok("cli", "EXISTS", *names) for names in keys] == ["4\n"] * len(keys), steps
