"""The doctor on broken set-ups with external Sentinels. Its advice is pasted into a shell, and has to keep the keys."""

import os
import re
from pathlib import Path

import pytest
import redis

from tests.support.commands.real import Command
from tests.support.commands.shell import run_line
from tests.support.doctor_advice import advice_in, causes_in, doctor_report
from tests.support.external_servers import ExternalServers
from tests.support.prerequisites import VERSIONS, cli_path, find_server
from tests.support.raw_client import ask
from tests.support.waiting import until

pytestmark = pytest.mark.servers

PASSWORD = "needle"
MASTERAUTH = ("masterauth", PASSWORD)
KEYS = 50
DOWN_AFTER = 3000


def send(server, *args):
    return ask(server.port, *args, password=PASSWORD)


def is_linked(server):
    return send(server, "INFO", "replication").get("master_link_status") == "up"


def primary_of(sentinel):
    with redis.Redis("127.0.0.1", sentinel.port) as client:
        return client.sentinel_master("queue")


class SentinelSetup:
    """A primary and a replica that have a password, and their keys only in memory."""

    def __init__(self, directory):
        self.servers = ExternalServers(directory / "servers")
        self.command = Command(directory / "state", {"VALKEY_BOOTSTRAP_PASSWORD": PASSWORD})
        self.binary = ""

    def start(self, *settings):
        common = ("requirepass", PASSWORD, "repl-diskless-sync-delay", "0", *settings)
        self.primary = self.servers.start(*common, *MASTERAUTH, cluster=False, binary=self.binary)
        send(self.primary, "MSET", *(str(number) for number in range(2 * KEYS)))
        follow = ("replicaof", f"127.0.0.1 {self.primary.port}")
        self.replica = self.servers.start(*common, *MASTERAUTH, *follow, cluster=False, binary=self.binary)
        until(lambda: is_linked(self.replica))

    def start_sentinel(self, *lines):
        usual = (f"auth-pass queue {PASSWORD}", f"down-after-milliseconds queue {DOWN_AFTER}")
        monitor = f"monitor queue 127.0.0.1 {self.primary.port} 1"
        sentinel = self.servers.start_sentinel(monitor, *usual, *lines, binary=self.binary)
        ask(sentinel.port, "SENTINEL", "DEBUG", "info-period", "1000")
        until(lambda: primary_of(sentinel)["num-slaves"])
        return sentinel

    def report(self, *nodes):
        diagnosis = doctor_report(self.command, *(node.address for node in nodes or self.servers.started))
        assert PASSWORD not in str(diagnosis)
        return diagnosis

    def paste(self, advice):
        env = self.command.env()
        env["PATH"] = f"{Path(cli_path()).parent}{os.pathsep}{env['PATH']}"
        lines = [line for line in re.findall("`(.*?)`", advice) if "valkey-cli" in line]
        assert lines, advice
        for line in lines:
            assert run_line(line, env=env, cwd=self.servers.directory).stdout.startswith("OK"), line

    def await_health(self):
        until(self.report, accept=lambda diagnosis: not diagnosis["findings"])
        assert [send(each, "DBSIZE") for each in (self.primary, self.replica)] == [KEYS, KEYS]


@pytest.fixture
def own(tmp_path):
    setup = SentinelSetup(tmp_path)
    yield setup
    setup.servers.close()


def test_a_forgotten_replica_is_promoted_before_its_dead_primary_is_started(own):
    own.start()
    sentinel = own.start_sentinel()
    own.primary.end()
    ask(sentinel.port, "SENTINEL", "RESET", "queue")
    before, _ = advice_in(own.report()).split("start it again")
    assert f"`replicaof 127.0.0.1 {own.replica.port}` before the next start" in before
    own.paste(before)
    # Even without that line, the keys survive.
    own.primary.restart()
    assert own.primary.await_start()
    own.paste(advice_in(own.report()))
    own.await_health()
    assert primary_of(sentinel)["down-after-milliseconds"] == DOWN_AFTER


@pytest.mark.thorough
def test_a_failover_is_forced_if_too_few_sentinels_run(own):
    own.start()
    first, second = own.start_sentinel(), own.start_sentinel()
    until(lambda: primary_of(first)["num-other-sentinels"])
    ask(first.port, "SENTINEL", "SET", "queue", "quorum", "2")
    second.end()
    own.primary.end()
    until(lambda: primary_of(first)["is_sdown"])
    own.paste(advice_in(own.report(first)))
    until(lambda: primary_of(first)["port"] == own.replica.port)
    second.restart()
    assert second.await_start()
    until(lambda: primary_of(second)["port"] == own.replica.port)
    own.primary.restart()
    own.await_health()


@pytest.mark.thorough
@pytest.mark.parametrize("obstacle", ["other Sentinels", "rejects REPLICAOF"])
def test_no_promotion_is_advised_that_would_fail(own, obstacle):
    own.start("replica-priority", "0", "rename-command REPLICAOF", "hidden")
    first = own.start_sentinel(f"myid {'a' * 40}")
    if obstacle == "other Sentinels":
        own.start_sentinel(f"myid {'a' * 40}")
    own.primary.end()
    [step] = own.report(first)["steps"]
    assert obstacle in step["text"]


@pytest.mark.sampled("refused")
@pytest.mark.parametrize("fault", ["refused", "elsewhere"])
def test_a_replica_is_promoted_before_its_link_to_an_empty_primary_is_repaired(own, fault):
    own.start()
    own.start_sentinel()
    if fault == "refused":
        send(own.replica, "CONFIG", "SET", "masterauth", "wrong")
        send(own.replica, "CLIENT", "KILL", "TYPE", "master")
    else:
        send(own.replica, "REPLICAOF", "127.0.0.1", "0")
    send(own.primary, "FLUSHALL")
    own.paste(advice_in(own.report()))
    if fault == "refused":
        own.paste(advice_in(own.report()))
    own.await_health()


def test_a_replica_that_cannot_authenticate_is_not_waited_for(own):
    own.start()
    own.start_sentinel()
    send(own.replica, "CONFIG", "SET", "masterauth", "")
    send(own.replica, "CLIENT", "KILL", "TYPE", "master")
    diagnosis = own.report()
    assert causes_in(diagnosis) == {"replica-login"}
    own.paste(advice_in(diagnosis))
    own.await_health()


@pytest.mark.sampled("valkey-9.1-config")
@pytest.mark.parametrize("lacking", ["config", "client", "slaveof", "channels"])
@pytest.mark.parametrize("version", VERSIONS)
def test_a_failover_works_with_the_advised_permissions(own, version, lacking):
    own.binary = find_server(version)
    own.start()
    rule = "resetchannels" if lacking == "channels" else f"-{lacking}"
    for server in (own.primary, own.replica):
        send(server, "ACL", "SETUSER", "watch", "on", f">{PASSWORD}", "&*", "+@all", "-replicaof", rule)
    sentinel = own.start_sentinel("auth-user queue watch")
    diagnosis = own.report(sentinel)
    assert (causes_in(diagnosis), diagnosis["health"]) == ({"sentinel-forbidden"}, "not ok")
    own.paste(advice_in(diagnosis))
    own.await_health()
    ask(sentinel.port, "SENTINEL", "FAILOVER", "queue")
    until(lambda: send(own.replica, "INFO", "replication")["role"] == "master")


@pytest.mark.parametrize(("name", "health"), [("", "not ok"), ("hidden", "ok")])
def test_a_disabled_command_is_an_error_and_a_renamed_one_a_warning(own, name, health):
    own.start("rename-command CONFIG", name)
    sentinel = own.start_sentinel()
    diagnosis = own.report(sentinel)
    assert (causes_in(diagnosis), diagnosis["health"]) == ({"command-renamed"}, health)
    if name == "hidden":
        own.paste(advice_in(diagnosis).replace("<NAME>", name))
        ask(sentinel.port, "SENTINEL", "FAILOVER", "queue")
        until(lambda: send(own.replica, "INFO", "replication")["role"] == "master")


def test_a_copied_sentinel_id_is_found_with_and_without_the_second_address(own):
    own.start()
    first, second = (own.start_sentinel(f"myid {'a' * 40}") for _ in range(2))
    assert causes_in(own.report(first, second)) == causes_in(own.report(first)) == {"same-node-id"}
    second.end()
    assert causes_in(own.report(first)) == set()


@pytest.mark.thorough
def test_sentinels_that_never_meet_are_not_waited_for(own):
    own.start()
    for sentinel in (own.start_sentinel(), own.start_sentinel()):
        ask(sentinel.port, "SENTINEL", "DEBUG", "publish-period", "600000")
    ask(sentinel.port, "SENTINEL", "RESET", "queue")
    until(lambda: "waiting will not help" in advice_in(own.report()))


def test_plain_servers_in_use_are_not_told_to_enable_cluster_mode(own):
    own.start()
    diagnosis = own.report()
    assert causes_in(diagnosis) == {"no-cluster-mode"}
    assert advice_in(diagnosis).startswith("do not change its mode")
    assert "cluster-enabled" not in advice_in(diagnosis)
