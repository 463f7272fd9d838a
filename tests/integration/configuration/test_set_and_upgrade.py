"""`set` and `upgrade` on real servers: what they change stays, and clients lose nothing."""

import os
import pty
import random
import select
import shutil
import signal
import subprocess
import tarfile
import termios
from contextlib import contextmanager
from functools import partial

import pytest
import redis

from tests.support.clients.checker import Checker
from tests.support.commands.rigs import every_mode, nth_event, open_rig, phase_reached
from tests.support.commands.timing import FAILOVER_TIMEOUT
from tests.support.engine.containers import image_of
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask, setting
from tests.support.waiting import until
from valkey_bootstrap import blocking
from valkey_bootstrap.planning import server_config

pytestmark = pytest.mark.servers

RUNTIMES = ["process", pytest.param("docker", marks=pytest.mark.docker)]
ROUNDS = int(os.environ.get("VALKEY_BOOTSTRAP_TESTS_ROUNDS", "2"))


def values(rig, key, password=None):
    return {setting(port, key, password) for port in rig.ports()}


def versions(rig):
    return {(info := ask(port, "INFO")).get("valkey_version", info["redis_version"])[:3] for port in rig.ports()}


def upgrade_flags(rig, version):
    return ("--image", image_of(version)) if rig.runtime == "docker" else ("--server", find_server(version))


@pytest.mark.sampled("process-cluster", "process-sentinel")
@every_mode
def test_settings_stay_and_are_reverted(rig):
    rig.ok("--nodes", 2, "--replicas", 1, "--set", "maxmemory=100m", "--set", "notify-keyspace-events=KEA")
    rig.fill()
    servers = rig.running()
    changed = rig.json("set", "hz=20", "slave-read-only=YES", "client-output-buffer-limit=pubsub 64mb 16mb 60")
    assert (changed["settings"]["hz"], changed["by_hand"]) == ("20", {})
    rig.error(2, "bad-setting", "set", "hz=30", "maxmemory-policy=none")
    assert (values(rig, "hz"), rig.running()) == ({"20"}, servers)

    stderr = rig.error(5, "server-bad-setting", "set", "hz=30", "tcp-backlog=many")
    assert f"{rig.node(1)} is running as before" in stderr
    assert (values(rig, "hz"), rig.running()[rig.node(0)]) == ({"20"}, servers[rig.node(0)])

    rig.ask(rig.node(0), "CONFIG", "SET", "timeout", 300)
    assert rig.json("set")["by_hand"] == {rig.node(0): {"timeout": "300"}}
    assert rig.json("set", "--unset", "maxmemory", "--unset", "timeout")["by_hand"] == {}
    assert (values(rig, "maxmemory"), values(rig, "timeout")) == ({"0"}, {"0"})

    rig.ask(rig.node(0), "CONFIG", "SET", "hz", 40)
    if rig.runtime == "process":  # in containers, servers may not write their configuration
        rig.ask(rig.node(0), "CONFIG", "REWRITE")
    rig.ok("stop")
    rig.ok("set", "tcp-backlog=100")
    assert rig.running() == {}
    rig.ok("start")
    assert (values(rig, "hz"), values(rig, "tcp-backlog"), values(rig, "maxmemory")) == ({"20"}, {"100"}, {"0"})
    rig.assert_well()
    assert rig.kept()


@pytest.mark.sampled("standalone")
@every_mode
def test_keys_outlive_changes_of_the_aof(processes):
    rig = processes
    rig.ok("--nodes", 1, "--set", "appendonly=no", "--set", "save=")
    rig.fill()
    rig.error(4, "data-loss", "set", "tcp-backlog=100")
    rig.error(2, "bad-setting", "set", "tcp-backlog=100", "appendonly=yes")
    rig.error(2, "bad-setting", "set", "dbfilename=other.rdb")
    rig.ask(rig.node(0), "CONFIG", "SET", "rdb-key-save-delay", 3000)
    rig.ok("set", "appendonly=yes")
    rig.kill()
    rig.error(4, "not-running", "set", "appendonly=no")
    rig.ok("start")
    assert rig.kept()

    rig.ask(rig.node(0), "CONFIG", "SET", "appendonly", "no")
    rig.ask(rig.node(0), "SET", "later", "1")
    assert " set valkey appendonly=no`" in rig.stderr("stop")
    rig.ok("start")
    assert rig.ask(rig.node(0), "GET", "later") == "1"


@pytest.mark.sampled("standalone")
@every_mode
def test_what_would_lose_the_keys_of_one_node_is_refused(processes):
    processes.ok("--nodes", 2, "--replicas", 1, "--set", f"{processes.databases_setting}=20")
    processes.kill(processes.node(1))
    processes.error(4, "not-running", "set", "appendonly=no")
    with redis.Redis(port=processes.ports()[0], db=19) as client:
        client.set("key", 1)
    assert "db19" in processes.error(4, "data-loss", "set", "--unset", processes.databases_setting)


def accepts(rig, user, password):
    def can_authenticate(port):
        with redis.Redis(port=port, username=user, password=password, retry=None) as client:
            try:
                return client.ping()
            except redis.AuthenticationError:
                return False

    return set(map(can_authenticate, rig.ports()))


@pytest.mark.sampled("docker-cluster-none", "process-cluster-acl", "process-sentinel-none")
@pytest.mark.parametrize("login", ["none", "default", "named", "acl"])
@every_mode
def test_a_new_password_works_alongside_the_old_one(rig, login, tmp_path):
    user = "app" if login in ("named", "acl") else "default"
    old, new, third = (tmp_path / name for name in ("old", "new", "third"))
    for file in (old, new, third):
        file.write_text(f'{file.name} "secret"' if login != "acl" else f"{file.name}-secret")
    (tmp_path / "acl").write_text("user default off\nuser app on >old-secret ~* &* +@all\nuser other on >x +ping\n")
    flags = {"none": (), "acl": ("--acl-file", tmp_path / "acl")}.get(login, ())
    rig.ok(
        "--nodes", 2, "--replicas", 1, *flags, *(() if login == "none" else ("--user", user, "--password-file", old))
    )
    if login == "none":
        rig.ok("set", "--password-file", old)
        assert accepts(rig, None, None) == {False}
    works = partial(accepts, rig, user)

    assert "secret" not in rig.stderr("set", "--password-file", new, "-vv").replace("secrets", "")
    rig.ok("set", "--password-file", new)
    rig.error(4, "two-passwords", "set", "--password-file", third)
    rig.ok("restart", "--node", 0)
    assert (works(old.read_text()), works(new.read_text())) == ({True}, {True})

    rig.ok("set", "--retire-old")
    # The replica has to authenticate again, and a new server gets only the new password.
    rig.ok("call", "--primaries", "CLIENT", "KILL", "TYPE", "replica")
    rig.ok("wait")
    rig.start_empty_replica()
    assert (works(old.read_text()), works(new.read_text())) == ({False}, {True})
    assert login != "acl" or accepts(rig, "other", "x") == {True}


@pytest.mark.sampled("sentinel")
@every_mode
def test_a_first_password_that_only_some_servers_got(processes):
    processes.ok("--nodes", 2, "--replicas", 1)
    ports = processes.ports()
    (processes.directory / "secrets").mkdir()
    (processes.directory / "secrets" / "password").write_text("begun")
    ask(ports[0], "CONFIG", "SET", "requirepass", "begun")
    processes.ok("set", "--generate-password")
    assert accepts(processes, None, "begun") == {True}


@pytest.mark.sampled("cluster", "sentinel")
@every_mode
def test_a_handle_keeps_its_changes_at_a_reset(processes):
    with blocking.cluster(**processes.spec(nodes=2, replicas=1, server=find_server("valkey-8.1"))) as cluster:
        cluster.configure({"hz": "20"})
        cluster.change_password("new")
        cluster.change_password("newer")
        cluster.retire_old_password()
        version = "8.1"
        if processes.mode == "cluster":
            version = "9.1"
            assert cluster.upgrade(server=find_server("valkey-9.1")).status.healthy
            cluster.add_node()
        processes.kill(processes.node(0))
        cluster.reset()
        assert [answer.reply for answer in cluster.call("CONFIG", "GET", "hz")] == [["hz", "20"]] * 2
        assert all(f"valkey_version:{version}" in answer.reply for answer in cluster.call("INFO", "server"))
        assert (cluster.connection_kwargs()["password"], cluster.settings().by_hand) == ("newer", {})


@pytest.mark.sampled("docker")
@pytest.mark.slow
@pytest.mark.parametrize("turn", [pytest.param(n, marks=[pytest.mark.thorough] * (n > 0)) for n in range(ROUNDS)])
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_clients_lose_nothing_also_if_the_command_is_killed(runtime, turn, tmp_path, record_property):
    """Even turns kill each command once. To see how long clients waited, add `--junitxml FILE`."""
    chance = random.Random(turn)
    with open_rig(runtime, tmp_path / "state", "valkey-8.1") as rig:
        rig.ok("--nodes", 6 if turn or runtime == "process" else 2, "--replicas", 1)
        with Checker(rig.ports(), keys=300, threads=2) as checker:
            for command in (("upgrade", *upgrade_flags(rig, "valkey-9.1")), ("set", "tcp-backlog=100")):
                if turn % 2 == 0:
                    when = (
                        nth_event(chance.randint(2, 25))
                        if turn
                        else phase_reached("restart", 3 * (runtime == "process"))
                    )
                    assert rig.disturbed(*command, when=when, then=lambda process: process.kill())[0] == -9
                    if command[0] == "upgrade":
                        rig.error(4, "unfinished", "scale", "--nodes", 8)
                rig.ok(*command)
            verdict = checker.verdict()
        record_property("verdict", str(verdict))
        assert verdict.clean, verdict
        rig.assert_well()
        rig.ok("restart", "--node", 0)
        assert (versions(rig), values(rig, "tcp-backlog")) == ({"9.1"}, {"100"})


@contextmanager
def broken_server(rig, directory):
    """Flags for a Valkey 9.1 that cannot replicate, or for an image whose server only root can start."""
    if rig.runtime == "process":
        (directory / "server").write_text(f'#!/bin/sh\nexec "{find_server("valkey-9.1")}" "$@" --masterauth wrong\n')
        (directory / "server").chmod(0o755)
        yield "--server", directory / "server", "--timeout", 10
        return
    container = rig.engine.containers.create(image_of("valkey-9.1"), ["nothing"])
    # The trial run before an upgrade runs as root, and passes. Nodes run as another user.
    binaries = tarfile.TarInfo("usr/local/bin")
    binaries.type = tarfile.DIRTYPE
    binaries.mode = 0o700
    container.put_archive("/", binaries.tobuf())
    image = container.commit(f"{rig.name}-broken", changes="ENV VALKEY_VERSION=9.1.5")
    container.remove()
    try:
        yield "--image", f"{rig.name}-broken"
    finally:
        image.remove(force=True)


@pytest.mark.sampled("process")
@pytest.mark.slow
@pytest.mark.parametrize("runtime", RUNTIMES)
def test_a_first_node_that_does_not_come_up_is_rolled_back(runtime, tmp_path):
    with open_rig(runtime, tmp_path / "state", "valkey-8.1") as rig, broken_server(rig, tmp_path) as broken:
        rig.ok("--nodes", 2, "--replicas", 1, "--zones", "a,b")
        rig.fill()
        servers = rig.running()
        rig.error(4, "older-server", "upgrade", *upgrade_flags(rig, "redis-7.0"))
        assert rig.running() == servers
        assert f"{rig.node(1)} is running as before" in rig("upgrade", *broken).stderr
        rig.assert_well()
        assert (versions(rig), rig.running()[rig.node(0)], rig.kept()) == ({"8.1"}, servers[rig.node(0)], True)


@pytest.mark.thorough
@pytest.mark.slow
@pytest.mark.docker
def test_an_upgrade_from_a_server_that_announces_its_address_as_a_name(tmp_path):
    with open_rig("docker", tmp_path / "state", "redis-7.0") as rig:
        rig.ok("--nodes", 2, "--replicas", 1, "--announce", "client-address")
        rig.fill()
        assert values(rig, "cluster-preferred-endpoint-type") == {"hostname"}
        rig.ok("upgrade", *upgrade_flags(rig, "valkey-9.1"))
        assert values(rig, "cluster-preferred-endpoint-type") == {"ip"}
        assert "warning" not in rig.stderr("restart", "--node", 1)
        rig.assert_well()
        assert (versions(rig), rig.kept()) == ({"9.1"}, True)


@pytest.mark.core
@pytest.mark.slow
def test_from_redis_and_without_replicas(tmp_path):
    with open_rig("process", tmp_path / "state", "redis-7.0") as rig:
        rig.ok("--nodes", 2, "--replicas", 0)
        rig.ok("add-node")
        rig.fill()
        stderr = rig.stderr("upgrade", *upgrade_flags(rig, "valkey-9.1"))
        assert stderr.index("cannot be undone") < stderr.index("the slots of valkey1 were unavailable for")
        assert "the slots of valkey0" not in stderr
        rig.assert_well()
        assert (versions(rig), rig.kept()) == ({"9.1"}, True)
        servers = rig.running()
        assert (rig.json("upgrade", *upgrade_flags(rig, "valkey-9.1"))["steps"], rig.running()) == ([], servers)


def test_the_screen_shows_a_failover_and_moves(processes, tmp_path):
    processes.ok("--nodes", 6, "--set", f"cluster-node-timeout={FAILOVER_TIMEOUT}")
    with (tmp_path / "screen").open("w") as file, processes.command.start("top", stdout=file) as process:
        try:
            shown = (tmp_path / "screen").read_text
            until(lambda: "  valkey4  replica" in shown())
            processes.ok("reshard", "--from", 1, "--to", 2, "--count", 10)
            until(lambda: "10 slots moved from valkey1 to valkey2" in shown())
            processes.kill("valkey0")
            until(lambda: "valkey0 stopped responding; valkey4 took over after" in shown())
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0


@pytest.mark.core
def test_the_screen_hides_keys_and_exits_on_q(processes):
    processes.ok("--nodes", 1)
    keyboard, terminal = pty.openpty()
    settings = termios.tcgetattr(terminal)
    argv = ["setsid", "--ctty", "--wait", *processes.command.argv("top")]
    environment = {**processes.command.env(), "TERM": "xterm"}
    shown = bytearray()

    def shows(text):
        while select.select([keyboard], [], [], 0)[0]:
            shown.extend(os.read(keyboard, 4096))
        return text in shown

    with subprocess.Popen(argv, stdin=terminal, stdout=terminal, env=environment) as process:
        try:
            until(lambda: shows(b"q to quit"))
            os.write(keyboard, b"xyz\x13\x1cq")  # also Ctrl-S, and the key that would end it with SIGQUIT
            until(lambda: shows(b"\x1b[?1049l"))
            assert process.wait(60) == 0
        finally:
            process.kill()
    assert b"xyz" not in shown
    assert termios.tcgetattr(terminal) == settings
    os.close(keyboard)
    os.close(terminal)


@pytest.mark.core
def test_a_shell_completes_names(processes, tmp_path):
    processes.ok("--nodes", 2)
    environment = {**processes.command.env(), "HOME": str(tmp_path)}
    environment.pop("XDG_CONFIG_HOME", None)
    script = """
        valkey-bootstrap completion bash >/dev/null; valkey-bootstrap completion bash >~/printed
        valkey-bootstrap completion bash --print | cmp - ~/printed 2>&1
        . ~/.bashrc; grep -c completion ~/.bashrc
        function=$(complete -p valkey-bootstrap | sed -E 's/.* -F ([^ ]+) .*/\\1/')
        for line in "upg" "stop val" "failover val"; do
            COMP_WORDS=(valkey-bootstrap $line) COMPREPLY=(); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            $function valkey-bootstrap; echo "${COMPREPLY[@]}"
        done
    """
    done = subprocess.run(
        [shutil.which("bash"), "-c", script], env=environment, capture_output=True, text=True, check=True
    )
    assert done.stdout.splitlines() == ["1", "upgrade", "valkey", "valkey0 valkey1"]


@pytest.mark.parametrize(
    ("key", "old", "new", "manual"),
    [("cluster-migration-barrier", "1", "1000", "2"), ("appendfsync", "everysec", "no", "always")],
)
def test_the_default_of_an_older_version_was_not_set_manually(processes, monkeypatch, key, old, new, manual):
    for name in ("NO_REPLICA_MIGRATION", "DEFAULT_SETTINGS"):
        settings = getattr(server_config, name)
        monkeypatch.setattr(server_config, name, {other: value for other, value in settings.items() if other != key})
    blocking.create(**processes.spec(nodes=1))
    assert processes.ok("cli", "CONFIG", "GET", key).split() == [key, old]
    processes.ok("set", "maxmemory=50mb")
    assert processes.json("set")["by_hand"] == {}
    processes.ok("cli", "CONFIG", "SET", key, manual)
    assert f"{key} was set manually" in processes.stderr("stop")
    processes.ok("start")
    assert processes.ok("cli", "CONFIG", "GET", key).split() == [key, new]
