"""Users keep their definitions on every node, and a cluster with a password requires authentication."""

import hashlib
import re
import shlex
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.support.commands.rigs import KEYS, every_mode, open_rig, port_of
from tests.support.prerequisites import VERSIONS, find_server
from tests.support.raw_client import ask
from valkey_bootstrap import blocking

PAIR = ("--nodes", 2, "--replicas", 1)
OPEN_DEFAULT = "user default on nopass sanitize-payload ~* &* +@all"
APP = "user app on >app-secret allkeys allchannels allcommands (+get %R~other:*)"


@pytest.fixture
def acl(tmp_path):
    def write(*lines):
        file = tmp_path / "users.acl"
        file.write_text("".join(f"{line}\n" for line in lines))
        return file

    return write


def connect(port, user=None):
    password = user and f"{user}-secret"
    return redis.Redis(port=port, username=user, password=password, protocol=2, retry=Retry(NoBackoff(), 0))


def count_accepting_nodes(rig, user=None):
    """Return how many nodes accept this user. None stands for an unauthenticated client."""
    count = 0
    for port in rig.ports():
        try:
            with connect(port, user) as client:
                count += client.ping()
        except redis.AuthenticationError:
            continue
    return count


def running_servers(rig):
    """Return the process ids without those of Sentinels, which restart to read their credentials from a file."""
    return {name: pid for name, pid in rig.running().items() if "sentinel" not in name}


def add_user_manually(rig, user, *flags):
    rig.ok("call", *flags, "ACL", "SETUSER", user, "on", f">{user}-secret", "~*", "+@all")


def run_advice(rig, text, containing):
    """Run the command in `text` that contains the given string."""
    (command,) = [each for each in re.findall(r"`([^`]*)`", text) if containing in each]
    words = shlex.split(command)
    return rig.stderr(*words[words.index("set" if " set " in command else "call") :])


@pytest.mark.sampled("process-sentinel", "docker-cluster")
@every_mode
def test_users_that_are_set_later_persist(rig, acl):
    rig.ok(*PAIR, "--generate-password")
    servers = running_servers(rig)
    rig.ok("set", "--acl-file", acl("# Comment", APP, "user intern on >intern-secret +ping"))
    assert (count_accepting_nodes(rig, "app"), count_accepting_nodes(rig, "intern"), count_accepting_nodes(rig)) == (
        2,
        2,
        0,
    )
    assert running_servers(rig) == servers
    assert "secret" not in rig.ok("set") + rig.ok("set", "-o", "json")

    # The servers do not name the file before their next start.
    rig.ok("set", "--generate-password")
    rig.ok("set", "--retire-old")
    rig.ok("stop", "--node", 1)
    rig.ok("set", "--acl-file", acl(APP))
    rig.ok("start")
    assert "manually" not in rig.stderr("restart")
    rig.start_empty_replica()
    assert (count_accepting_nodes(rig, "app"), count_accepting_nodes(rig, "intern"), count_accepting_nodes(rig)) == (
        3 if rig.mode == "cluster" else 2,
        0,
        0,
    )
    rig.ok("create", "--acl-file", acl(APP))
    assert "set" in rig.error(4, "login-differs", "create", "--acl-file", acl("user other on"))


def test_users_survive_an_upgrade_and_a_failover(tmp_path, acl):
    with open_rig("process", tmp_path / "state", "valkey-8.1") as rig:
        rig.ok(*PAIR, "--generate-password")
        rig.ok("set", "--acl-file", acl(APP))
        rig.ok("upgrade", "--server", find_server("valkey-9.1"))
        rig.ok("failover", 1)
        assert count_accepting_nodes(rig, "app") == 2


@pytest.mark.sampled("sentinel-valkey-9.1", "cluster-redis-7.0")
@pytest.mark.parametrize("version", VERSIONS)
@every_mode
def test_the_deployment_gets_another_user_of_its_own(tmp_path, acl, version, mode):
    with open_rig("process", tmp_path / "state", version, mode) as rig:
        rig.ok(*PAIR, "--generate-password")
        for line, words in {
            "user default off": "is disabled",
            "user default on >other ~* &* +@all": "does not have the cluster's password",
            "user default on nopass ~* &* +@all": "does not have the cluster's password",
        }.items():
            assert words in rig.error(2, "locks-out", "set", "--acl-file", acl(APP, line))
        password = (rig.directory / "secrets/password").read_text()
        weak = acl(f"user admin on >{password} ~* +@all -psync")
        assert "is not allowed to run PSYNC" in rig.error(2, "locks-out", "set", "--acl-file", weak, "--user", "admin")
        stderr = rig.error(2, "bad-acl-file", "set", "--acl-file", acl(APP, "user b on needle"))
        assert "line 2" in stderr
        assert "needle" not in stderr
        assert [user["name"] for user in rig.json("set")["users"]] == ["default"]

        for user in ("admin", "ops", "default"):
            rig.ok("set", "--acl-file", acl(APP), "--user", user)
            assert rig.json("doctor")["login"]["user"] == user
            assert {each["name"] for each in rig.json("set")["users"] if each["enabled"]} == {"app", user}
            assert "manually" not in rig.stderr("restart", "--node", 1)
        assert (count_accepting_nodes(rig, "app"), count_accepting_nodes(rig)) == (2, 0)


@pytest.mark.sampled("standalone")
@every_mode
def test_permissions_are_stored_as_they_are_written(tmp_path, acl, mode):
    with open_rig("process", tmp_path / "state", "redis-7.0", mode) as rig:
        rig.ok("--nodes", 1, "--generate-password")
        rig.ok("set", "--acl-file", acl("user\tapp on >app-secret ~* +@read +@write -@dangerous"))
        add_user_manually(rig, "other")
        rig.ok("set", "--keep-users")
        rig.ok("set", "--generate-password")
        stored = (rig.directory / "valkey0/users.acl").read_text()
        assert " ~* +@read +@write -@dangerous\n" in stored
        assert "app-secret" not in stored


@pytest.mark.sampled("standalone")
@every_mode
def test_changes_of_several_nodes_come_back_together(processes, acl):
    processes.ok(*PAIR)
    add_user_manually(processes, "one", "--node", 0)
    add_user_manually(processes, "two", "--node", 1)
    stderr = processes.stderr("set", "--acl-file", acl(APP))
    assert "one was added manually, two was added manually" in stderr
    assert "warning" not in run_advice(processes, stderr, "--acl-file")
    assert [count_accepting_nodes(processes, user) for user in ("one", "two", "app")] == [2, 2, 0]


def test_no_node_is_added_without_the_users(processes):
    processes.ok("--nodes", 1)
    processes.ok("call", "ACL", "SETUSER", "default", "-acl")
    stderr = processes.error(5, "refused", "scale", "--nodes", 2)
    assert "users cannot be copied to new nodes" in stderr
    assert "grant +acl" in stderr
    assert len(processes.ports()) == 1
    assert processes.json("status")["unfinished"] is None


@pytest.mark.sampled("sentinel")
@every_mode
def test_a_default_user_that_has_lost_its_password_is_named(processes):
    processes.ok("--nodes", 1, "--generate-password")
    processes.ok("call", "ACL", "SETUSER", "default", "nopass")
    assert "anyone can connect to every node" in processes.ok("status")
    processes.ok("stop")
    processes.ok("start")
    assert count_accepting_nodes(processes) == 0


@pytest.mark.sampled("cluster", "sentinel")
@every_mode
def test_users_of_a_stopped_deployment_without_a_password(processes, acl):
    processes.ok(*PAIR)
    processes.fill()
    processes.ok("stop")
    assert "--password-file" in processes.error(2, "locks-out", "set", "--acl-file", acl("user default on >x +@all"))
    processes.ok("set", "--acl-file", acl(APP))
    assert not processes.running()
    assert "warning" not in processes.stderr("start")
    assert (count_accepting_nodes(processes, "app"), count_accepting_nodes(processes), processes.kept()) == (2, 2, True)
    processes.ok("set", "--generate-password")
    assert "manually" not in processes.stderr("restart")
    assert (count_accepting_nodes(processes, "app"), count_accepting_nodes(processes)) == (2, 0)


@pytest.mark.sampled("process-cluster", "docker-standalone")
@every_mode
def test_manual_changes_are_named_and_can_be_kept(rig):
    rig.ok(*PAIR, "--generate-password")
    add_user_manually(rig, "billing")
    assert rig.json("set")["users"][0]["by_hand"] == {rig.node(0): "added", rig.node(1): "added"}
    stderr = rig.stderr("restart")
    assert "billing was added manually" in stderr
    assert f"{rig.name} --keep-users`" in stderr
    assert count_accepting_nodes(rig, "billing") == 0
    assert "--acl-file" in run_advice(rig, stderr, "--keep-users")
    run_advice(rig, stderr, "--acl-file")
    assert count_accepting_nodes(rig, "billing") == 2

    rig.ok("call", "ACL", "DELUSER", "billing")
    add_user_manually(rig, "reports")
    if rig.mode == "cluster":
        rig.ok("add-node")
    servers = 3 if rig.mode == "cluster" else 2
    assert (count_accepting_nodes(rig, "billing"), count_accepting_nodes(rig, "reports")) == (0, servers)
    assert "warning" not in rig.stderr("set", "--keep-users")
    assert "manually" not in rig.stderr("stop")
    rig.ok("start")
    assert (count_accepting_nodes(rig, "billing"), count_accepting_nodes(rig, "reports")) == (0, servers)


@pytest.mark.sampled("cluster", "standalone")
@every_mode
def test_users_that_differ_between_nodes(processes):
    processes.ok("--nodes", 3)
    add_user_manually(processes, "everywhere")
    add_user_manually(processes, "odd", "--node", 0)
    (finding,) = processes.json("doctor")["findings"]
    assert (finding["cause"], finding["level"]) == ("users-differ", "warning")
    assert finding["evidence"] == ["odd is missing on valkey1, valkey2"]
    stderr = processes.stderr("set", "--keep-users")
    assert "differ between nodes were not stored: odd" in stderr
    assert [user["name"] for user in processes.json("set")["users"] if user["by_hand"]] == ["odd"]
    run_advice(processes, stderr, "--node")
    assert count_accepting_nodes(processes, "odd") == 3
    processes.ok("call", "--node", 0, "ACL", "SETUSER", "odd", "off")
    run_advice(processes, processes.ok("doctor"), "--node")
    assert (count_accepting_nodes(processes, "odd"), processes.json("doctor")["findings"]) == (3, [])


@pytest.mark.sampled("process-cluster", "docker-standalone")
@every_mode
def test_a_saved_deletion_holds_for_new_and_wiped_nodes(rig, acl):
    rig.ok(*PAIR, "--generate-password", "--acl-file", acl(APP))
    rig.ok("call", "ACL", "DELUSER", "app")
    rig.ok("call", "ACL", "SAVE")
    rig.wipe(rig.node(1))
    rig.ok("start")
    if rig.mode == "cluster":
        rig.ok("add-node")
    assert "manually" not in rig.stderr("restart", "--node", len(rig.ports()) - 1)
    assert count_accepting_nodes(rig, "app") == 0


@pytest.mark.sampled("cluster-default", "standalone-app", "sentinel-ops")
@pytest.mark.parametrize("user", ["default", "app", "ops"])
@every_mode
def test_a_file_that_does_not_name_default_leaves_it_closed(processes, acl, tmp_path, user):
    (tmp_path / "password").write_text("app-secret")
    flags = ("--nodes", 1, "--user", user, "--password-file", tmp_path / "password", "--acl-file", acl(APP))
    assert "without a password" not in processes.stderr(*flags)
    assert (count_accepting_nodes(processes, "app"), count_accepting_nodes(processes)) == (1, 0)
    processes.ok(*flags)


@pytest.mark.sampled("process-cluster", "process-sentinel")
@every_mode
def test_a_file_that_leaves_default_open_needs_no_password(rig, acl):
    flags = (*PAIR, "--acl-file", acl(OPEN_DEFAULT, APP))
    assert "password" not in rig.stderr(*flags)
    rig.fill()
    rig.ok("stop")
    assert rig.json(*flags)["login"] is None
    assert (count_accepting_nodes(rig, "app"), count_accepting_nodes(rig)) == (2, 2)
    assert rig.kept()
    rig.ok("set", "--generate-password")
    rig.ok("stop")
    rig.ok("start")
    assert (count_accepting_nodes(rig, "app"), count_accepting_nodes(rig)) == (2, 0)


def test_an_open_default_user_without_permissions_is_told_what_it_needs(processes, acl):
    stderr = processes.error(5, "login-failed", *PAIR, "--acl-file", acl("user default on nopass"))
    assert "grant user default `~* &* +@all` in the ACL file" in stderr


@pytest.mark.parametrize("dry_run", [(), ("--dry-run", "--survey")], ids=["create", "survey"])
def test_an_open_default_user_is_refused_with_a_password_or_open_ports(processes, acl, dry_run):
    flags = (*PAIR, "--acl-file", acl(OPEN_DEFAULT), *dry_run)
    assert "gives the user default `nopass`" in processes.error(5, "login-failed", *flags, "--generate-password")
    processes.error(2, "password-demanded", *flags, "--bind", "192.0.2.5")
    processes.assert_nothing_left()


@pytest.mark.sampled("cluster")
@every_mode
def test_an_open_default_user_causes_warnings(processes, acl):
    flags = ("--user", "ops", "--generate-password", "--acl-file", acl("user default on nopass ~* +get"))
    warning = "anyone can connect to every node without a password"
    assert warning in processes.stderr(*PAIR, *flags)
    assert warning in processes.ok("status", "--exit-code")
    assert warning in processes.json("create")["warnings"][0]
    (finding,) = [each for each in processes.json("doctor")["findings"] if each["cause"] == "open-to-all"]
    run_advice(processes, finding["repair"], "SETUSER")
    run_advice(processes, finding["repair"], "--keep-users")
    assert "manually" not in processes.stderr("restart")
    assert processes.json("status")["warnings"] == []


@pytest.mark.sampled("process-sentinel", "docker-cluster")
@every_mode
def test_a_rewritten_configuration_keeps_its_users_and_its_password(rig, tmp_path):
    rig.ok(*PAIR)
    rig.fill()
    first, second = rig.ports()
    add_user_manually(rig, "app", "--node", 1)
    ask(second, "CONFIG", "REWRITE")
    rig.ok("set", "timeout=77")
    assert "will be lost" not in rig.stderr("stop")
    rig.ok("start")
    assert (ask(first, "ACL", "USERS"), ask(second, "ACL", "USERS")) == (["default"], ["app", "default"])
    ask(first, "ACL", "SETUSER", "later", "on", "(+get ~a*)")
    ask(first, "CONFIG", "REWRITE")
    rig.kill(rig.node(0))
    rig.ok("start")
    assert ask(first, "ACL", "USERS") == ["default", "later"]

    with connect(first) as client:
        client.config_set("requirepass", "own")
        client.config_rewrite()
    assert "a manual password is lost unless it was saved" in rig.stderr("stop")
    stderr = rig.error(4, "unknown-password", "start")
    assert f"the valkey.conf of {rig.node(0)} has a password" in stderr
    assert f"set {rig.name} --password-file FILE" in stderr
    assert not rig.running()
    (tmp_path / "password").write_text("own")
    rig.ok("set", "--password-file", tmp_path / "password")
    rig.ok("start")
    assert (count_accepting_nodes(rig), count_accepting_nodes(rig, "app")) == (0, 1)
    assert ask(first, "DBSIZE", password="own") == KEYS


def test_a_rewritten_restriction_that_locks_the_tool_out_can_be_undone(processes):
    processes.ok("--nodes", 1)
    (port,) = processes.ports()
    ask(port, "ACL", "SETUSER", "default", "-@dangerous", "+config")
    ask(port, "CONFIG", "REWRITE")
    processes.ok("stop")
    assert "also lifts such a restriction" in processes.error(4, "unknown-password", "start")
    assert "default gets its permissions back" in processes.stderr("set", "--generate-password")
    processes.ok("start")


def test_a_start_does_not_drop_the_password_of_a_sentinel(processes):
    group = processes.in_mode("sentinel")
    group.ok("--sentinels", 1, "--replicas", 0)
    (port,) = [port_of(node) for node in group.nodes() if node["role"] == "sentinel"]
    with connect(port) as client:
        client.execute_command("ACL", "SETUSER", "default", ">own")
        client.execute_command("SENTINEL", "FLUSHCONFIG")
    group.ok("stop")
    assert "--sentinel-auth" in group.error(4, "unknown-password", "start")
    group.ok("set", "--generate-password")
    group.ok("set", "--sentinel-auth")
    group.ok("start")
    with connect(port) as client, pytest.raises(redis.AuthenticationError):
        client.ping()


@pytest.mark.sampled("sentinel")
@every_mode
def test_a_rewritten_configuration_does_not_undo_a_rotation(processes):
    processes.ok(*PAIR, "--generate-password")
    old = Path(processes.json("status")["login"]["password_file"]).read_text()
    processes.ok("call", "CONFIG", "REWRITE")
    processes.ok("stop")
    processes.ok("set", "--generate-password")
    processes.ok("start")
    assert ask(processes.ports()[0], "PING", password=old) is True
    processes.ok("call", "CONFIG", "REWRITE")
    processes.ok("set", "--retire-old")
    processes.ok("restart")
    for port in processes.ports():
        with (
            redis.Redis(port=port, password=old, retry=Retry(NoBackoff(), 0)) as client,
            pytest.raises(redis.AuthenticationError),
        ):
            client.ping()


@pytest.mark.sampled("cluster")
@every_mode
def test_lines_of_a_loaded_file_reach_replicas(processes, tmp_path):
    seed = tmp_path / "seed.txt"
    seed.write_text('acl setuser app on >app-secret ~* +@all\nCONFIG SET timeout 77\nSCRIPT LOAD "return 7"\nSET a b\n')
    processes.ok(*PAIR)
    stderr = processes.stderr("load", seed)
    for kind, line in (("ACL", 1), ("CONFIG", 2), ("SCRIPT", 3)):
        assert f"a restart undoes the {kind} line {line} of" in stderr
    processes.ok("failover", 1)
    with connect(processes.ports()[1], "app") as client:
        assert client.evalsha(hashlib.sha1(b"return 7", usedforsecurity=False).hexdigest(), 0) == 7
        assert client.config_get("timeout") == {"timeout": "77"}
    run_advice(processes, stderr, "--keep-users")
    run_advice(processes, stderr, "timeout=77")
    assert "manually" not in processes.stderr("stop", "--node", 0)
    assert "valkey0 missed the ACL, CONFIG and SCRIPT lines" in processes.stderr("load", seed)


@pytest.mark.sampled("process-sentinel", "docker-cluster")
@every_mode
def test_secrets_in_settings_reach_only_the_servers(rig):
    key = "tls-key-file-pass"
    printed = rig.stderr("--nodes", 1, "--set", f"{key}=first needle", "-vv")
    rig.ok("create", "--set", f"{key}=first needle")
    printed += rig.error(4, "spec-differs", "create", "--set", f"{key}=other needle")
    assert "first needle" in rig.ok("call", "CONFIG", "GET", key)
    printed += rig.ok("set", f"{key}=second needle") + rig.ok("set", "-o", "json")
    stderr = rig.stderr("restart")
    assert "manually" not in stderr
    assert "second needle" in rig.ok("call", "CONFIG", "GET", key)
    assert "needle" not in printed + stderr + str(blocking.clusters(**rig.where))
