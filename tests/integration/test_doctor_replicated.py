"""The doctor on real replicas and Sentinels. Its repairs are run as they are printed."""

import json
import subprocess

import pytest
import redis

from tests.support.asking import ask
from tests.support.commands.real import Command
from tests.support.external_servers import Servers
from tests.support.golden_findings import check, finding_in, plain, run_repair
from tests.support.needs import find_server
from tests.support.network.free_ports import free_block
from tests.support.waiting import until
from valkey_bootstrap import blocking
from valkey_bootstrap.reconcile.rules.replicated_views import _SAME_REPLY_MILLISECONDS

pytestmark = pytest.mark.servers


def causes(diagnosis):
    return {(finding.node, finding.cause) for finding in diagnosis.findings}


def repair(rig, cause):
    """Run the whole plan, and return the report."""
    done = rig("doctor")
    assert done.returncode == 7, done.stdout + done.stderr
    run_repair(done.stdout, cause, rig.command.env())
    return done.stdout


def test_one_plan_repairs_a_wrong_password_and_a_dead_sentinel(processes):
    processes.ok("create", "--mode", "sentinel", "--replicas", 1, "--generate-password")
    cluster = blocking.attach(processes.name, **processes.where)
    healthy = cluster.doctor()
    assert healthy.findings == ()
    assert "for the servers, and none for the Sentinels" in healthy.notes[0]

    cluster.call("SENTINEL", "SET", "mymaster", "auth-pass", "wrong", which="valkey-sentinel0")
    processes.kill("valkey-sentinel1")
    expected = {("valkey-sentinel0", "sentinel-login"), ("valkey-sentinel1", "server-stopped")}
    until(lambda: causes(cluster.doctor(quick=True)) == expected)
    printed = repair(processes, "sentinel-login")
    assert "(server-stopped)" in printed
    check("sentinel-login", "a Sentinel has a wrong password", plain(finding_in(printed, "sentinel-login"), {}, []))
    assert cluster.doctor().findings == ()


def test_start_repairs_a_second_primary(processes):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=1))
    cluster.call("REPLICAOF", "NO", "ONE", which=1)
    printed = repair(processes, "two-primaries")
    check("two-primaries", "a replica was promoted by hand", plain(finding_in(printed, "two-primaries"), {}, []))
    assert cluster.doctor().findings == ()


def shows_refused_pings(port):
    """A Sentinel counts its start as a valid reply. So a refusal only shows in its report after a later PING."""
    with redis.Redis("127.0.0.1", port) as sentinel:
        primary = sentinel.sentinel_master("queue")
    return primary["last-ok-ping-reply"] - primary["last-ping-reply"] > _SAME_REPLY_MILLISECONDS


@pytest.fixture
def by_hand(tmp_path):
    """A primary and a replica with a password, and a Sentinel without one that has a wrong `auth-pass`."""
    servers = Servers(tmp_path / "servers")
    login = ("requirepass", "secret", "masterauth", "secret", "repl-diskless-sync-delay", "0")
    port = free_block(1)
    try:
        # `localhost` may resolve to ::1, and a replica tries no second address.
        primary = servers.start(*login, "bind", "127.0.0.1 -::1", cluster=False)
        replication = ("replicaof", f"localhost {primary.port}", "replica-announce-ip", "127.0.0.1")
        servers.start(*login, *replication, cluster=False)
        until(lambda: "online" in str(ask(primary.port, "INFO", "replication", password="secret")))
        file = tmp_path / "sentinel.conf"
        lines = [f"port {port}", "bind 127.0.0.1", f"dir {tmp_path}", "logfile sentinel.log"]
        lines += [f"sentinel monitor queue 127.0.0.1 {primary.port} 1", "sentinel auth-pass queue wrong"]
        file.write_text("\n".join(lines))
        with subprocess.Popen([find_server("valkey-9.1"), file, "--sentinel"]) as sentinel:
            try:
                log = tmp_path / "sentinel.log"
                until(lambda: log.exists() and "+monitor" in log.read_text())
                until(lambda: shows_refused_pings(port))
                yield port, primary.port
            finally:
                sentinel.kill()
    finally:
        servers.close()


def test_a_sentinel_that_this_tool_did_not_start(by_hand, tmp_path):
    port, primary = by_hand
    address = f"127.0.0.1:{port}"
    command = Command(tmp_path / "state", {"VALKEY_BOOTSTRAP_PASSWORD": "secret"})

    def report(*words):
        return json.loads(command("doctor", "--json", *words).stdout)

    printed = command("doctor", address).stdout
    assert "(sentinel-login)" in printed
    assert f'`valkey-cli -h 127.0.0.1 -p {port} SENTINEL SET queue auth-pass "$VALKEY_BOOTSTRAP_PASSWORD"`' in printed
    assert "secret" not in printed
    # Otherwise it asks the primary for its replicas only every ten seconds.
    ask(port, "SENTINEL", "DEBUG", "info-period", "200")
    ask(port, "SENTINEL", "SET", "queue", "auth-pass", "secret")
    healthy = until(lambda: report(address), accept=lambda found: not found["findings"])
    assert [node["role"] for node in healthy["nodes"]] == ["primary", "replica", "sentinel"]

    ask(port, "SENTINEL", "MONITOR", "other", "127.0.0.1", str(primary), "1")
    assert "--primary-name other" in command("doctor", address).stderr
    assert report(address, "--quick", "--primary-name", "queue")["primary_name"] == "queue"
    assert [each["cause"] for each in report(f"127.0.0.1:{primary}", "--quick")["findings"]] == ["no-cluster-mode"]
    assert "(no-cluster-mode)" in Command(tmp_path / "state")("status", address).stderr
