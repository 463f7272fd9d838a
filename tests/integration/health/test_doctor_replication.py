"""The doctor on real replicas and Sentinels. Its repairs are run as they are printed."""

import json
import shutil

import pytest
import redis

from tests.support.commands.real import Command
from tests.support.commands.rigs import every_mode
from tests.support.doctor_advice import causes_in, run_suggested_commands
from tests.support.external_servers import ExternalServers
from tests.support.golden_findings import check_golden_finding, extract_finding, normalize_output, run_repair
from tests.support.raw_client import ask, rewrite_aof
from tests.support.waiting import read_stderr_until, until
from valkey_bootstrap import blocking
from valkey_bootstrap.reconcile.rules.replication_views import _SAME_REPLY_MILLISECONDS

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
    assert "for the servers, but not for the Sentinels" in healthy.notes[0]

    cluster.call("SENTINEL", "SET", "mymaster", "auth-pass", "wrong", which="valkey-sentinel0")
    processes.kill("valkey-sentinel1")
    expected = {("valkey-sentinel0", "sentinel-login"), ("valkey-sentinel1", "server-stopped")}
    until(lambda: causes(cluster.doctor(quick=True)) == expected)
    printed = repair(processes, "sentinel-login")
    assert "(server-stopped)" in printed
    check_golden_finding(
        "sentinel-login",
        "a Sentinel has a wrong password",
        normalize_output(extract_finding(printed, "sentinel-login"), {}, []),
    )
    assert cluster.doctor().findings == ()


@pytest.mark.thorough
def test_wait_warns_early_of_a_sentinel_that_cannot_authenticate(processes):
    processes.ok("create", "--mode", "sentinel", "--replicas", 1, "--generate-password")
    processes.ok("call", "--node", "valkey-sentinel0", "SENTINEL", "SET", "mymaster", "auth-pass", "wrong")
    until(lambda: processes.json("status")["health"] != "ok")
    with processes.start("wait") as waiting:
        read_stderr_until(waiting, "will probably not help: valkey-sentinel0: cannot authenticate")
        waiting.kill()


def test_start_repairs_a_second_primary(processes):
    cluster = blocking.create(**processes.spec(mode="standalone", replicas=1))
    cluster.call("REPLICAOF", "NO", "ONE", which=1)
    printed = repair(processes, "two-primaries")
    check_golden_finding(
        "two-primaries",
        "a replica was promoted by hand",
        normalize_output(extract_finding(printed, "two-primaries"), {}, []),
    )
    assert cluster.doctor().findings == ()


plain_modes = pytest.mark.parametrize("mode", ["standalone", "sentinel"])


def create_filled(rig, *flags):
    """Return the ports of a primary and its replica, which both have the keys."""
    rig.ok("--replicas", 1, *flags)
    rig.fill()
    rig.await_replicas()
    return rig.ports()


@pytest.mark.sampled("sentinel-refused", "standalone-promoted")
@pytest.mark.parametrize("fault", ["refused", "promoted"])
@plain_modes
def test_the_server_with_the_keys_replaces_an_empty_primary(processes, fault):
    primary, replica = create_filled(processes)
    if fault == "promoted":
        ask(replica, "REPLICAOF", "NO", "ONE")
    else:
        ask(replica, "CONFIG", "SET", "masterauth", "needless")
        ask(replica, "CLIENT", "KILL", "TYPE", "master")
    if processes.mode == "sentinel":
        ask(replica, "ACL", "SETUSER", "default", "-slaveof", "-replicaof")
    ask(primary, "FLUSHALL")
    assert "last-copy" in causes_in(run_suggested_commands(processes.command))
    assert (processes.primaries(), processes.kept()) == ([processes.node(1)], True)


def test_a_replica_replaces_a_stopped_primary_with_an_empty_aof(processes):
    rig = processes.in_mode("standalone")
    create_filled(rig)
    rig.ok("stop", "--node", 0)
    [file] = (rig.directory / rig.node(0)).rglob("*.incr.aof")
    file.write_bytes(b"")
    assert causes_in(run_suggested_commands(rig.command)) == {"server-stopped"}
    assert (rig.primaries(), rig.kept()) == ([rig.node(1)], True)


def test_a_replica_is_offered_instead_of_a_stopped_primary_whose_keys_were_deleted(processes):
    rig = processes.in_mode("standalone")
    create_filled(rig)
    primary, _ = rig.ports()
    rig.ok("stop", "--node", 1)
    ask(primary, "FLUSHALL")
    rewrite_aof(primary)
    rig.ok("stop")
    rig("start", "--node", 1, "--timeout", 3)
    assert "last-copy" in causes_in(run_suggested_commands(rig.command))
    assert rig.kept()


@pytest.mark.sampled("yes")
@pytest.mark.parametrize("appendonly", ["yes", "no"])
def test_start_is_not_advised_while_a_replica_runs_without_its_directory(processes, appendonly, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rig = processes.in_mode("standalone")
    create_filled(rig, f"--set=appendonly={appendonly}")
    rig.kill(rig.node(0))
    # It logs every attempt to reconnect, which would race with deleting its files individually.
    shutil.rmtree((rig.directory / rig.node(1)).rename(tmp_path / "deleted"))
    run_suggested_commands(rig.command)
    if appendonly == "no":
        run_suggested_commands(rig.command)
    assert rig.kept()


@pytest.mark.sampled("standalone")
@every_mode
def test_the_advice_after_a_failed_reset_loads_the_seed_data(processes, tmp_path):
    seed = tmp_path / "seed"
    seed.write_text("SET stock 10\nLPUSH stock 1\n")
    processes.ok("--nodes", 1)
    processes.fails(5, "reset", processes.name, "--from", seed)
    seed.write_text("SET stock 11\n")
    assert "unfinished" in causes_in(run_suggested_commands(processes.command))
    assert processes.json("status")["unfinished"] is None
    assert int(ask(processes.ports()[0], "GET", "stock")) == 11


def shows_refused_pings(port):
    """A Sentinel counts its start as a valid reply. So a refusal only shows in its report after a later PING."""
    with redis.Redis("127.0.0.1", port) as sentinel:
        primary = sentinel.sentinel_master("queue")
    return primary["last-ok-ping-reply"] - primary["last-ping-reply"] > _SAME_REPLY_MILLISECONDS


@pytest.fixture
def by_hand(tmp_path):
    """A primary and a replica with a password, and a Sentinel without one that has a wrong `auth-pass`."""
    servers = ExternalServers(tmp_path / "servers")
    auth_settings = ("requirepass", "secret", "masterauth", "secret", "repl-diskless-sync-delay", "0")
    try:
        # `localhost` may resolve to ::1, and a replica tries no second address.
        primary = servers.start(*auth_settings, "bind", "127.0.0.1 -::1", cluster=False)
        replication = ("replicaof", f"localhost {primary.port}", "replica-announce-ip", "127.0.0.1")
        servers.start(*auth_settings, *replication, cluster=False)
        until(lambda: "online" in str(ask(primary.port, "INFO", "replication", password="secret")))
        sentinel = servers.start_sentinel(f"monitor queue 127.0.0.1 {primary.port} 1", "auth-pass queue wrong")
        until(lambda: shows_refused_pings(sentinel.port))
        yield sentinel.port, primary.port
    finally:
        servers.close()


def test_a_sentinel_that_this_tool_did_not_start(by_hand, tmp_path):
    port, primary = by_hand
    address = f"127.0.0.1:{port}"
    command = Command(tmp_path / "state", {"VALKEY_BOOTSTRAP_PASSWORD": "secret"})

    def report(*args):
        return json.loads(command("doctor", "--json", *args).stdout)

    printed = command("doctor", address).stdout
    assert "(sentinel-login)" in printed
    assert f'`valkey-cli -h 127.0.0.1 -p {port} SENTINEL SET queue auth-pass "$VALKEY_BOOTSTRAP_PASSWORD"`' in printed
    assert "secret" not in printed
    # Otherwise it asks the primary for its replicas only every ten seconds.
    ask(port, "SENTINEL", "DEBUG", "info-period", "200")
    ask(port, "SENTINEL", "SET", "queue", "auth-pass", "secret")
    healthy = until(lambda: report(address), accept=lambda diagnosis: not diagnosis["findings"])
    assert [node["role"] for node in healthy["nodes"]] == ["primary", "replica", "sentinel"]

    ask(port, "SENTINEL", "MONITOR", "other", "127.0.0.1", str(primary), "1")
    assert "--primary-name other" in command("doctor", address).stderr
    assert report(address, "--quick", "--primary-name", "queue")["primary_name"] == "queue"
    assert [finding["cause"] for finding in report(f"127.0.0.1:{primary}", "--quick")["findings"]] == [
        "no-cluster-mode"
    ]
    assert "(no-cluster-mode)" in Command(tmp_path / "state")("status", address).stderr
