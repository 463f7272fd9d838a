"""What Sentinels allow without the servers' password: lookups by default, and nothing with `--sentinel-auth`."""

import re
from pathlib import Path

import pytest
import redis

from tests.support.commands.rigs import phase_reached, port_of
from tests.support.prerequisites import find_server
from tests.support.waiting import until
from valkey_bootstrap import Credentials, blocking

pytestmark = pytest.mark.servers

SMALL = ("--mode", "sentinel", "--replicas", 0, "--sentinels", 1)
GROUP = ("--mode", "sentinel", "--replicas", 1, "--sentinel-set", "down-after-milliseconds=1000")
CHANGES = (
    "SENTINEL SET mymaster quorum 1", "SENTINEL REMOVE mymaster", "SENTINEL MONITOR other 127.0.0.1 1 1",
    "SENTINEL FAILOVER mymaster", "SENTINEL RESET *", "SENTINEL CONFIG GET *", "SENTINEL DEBUG ping-period 1",
    "SENTINEL IS-MASTER-DOWN-BY-ADDR 127.0.0.1 1 99 x", "SENTINEL INFO-CACHE mymaster", "ACL SETUSER visitor",
    "PUBLISH __sentinel__:hello x", "CLIENT KILL TYPE normal", "CLIENT PAUSE 1", "CLIENT LIST", "SHUTDOWN",
)  # fmt: skip
LOOKUPS = (
    "PING", "INFO", "ROLE", "CLIENT SETNAME app", "COMMAND COUNT", "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster",
    "SENTINEL MASTERS", "SENTINEL MASTER mymaster", "SENTINEL REPLICAS mymaster", "SENTINEL SLAVES mymaster",
    "SENTINEL SENTINELS mymaster", "SENTINEL CKQUORUM mymaster", "SUBSCRIBE +switch-master", "PSUBSCRIBE *",
)  # fmt: skip


def sentinel_ports(rig):
    return [port_of(node) for node in rig.nodes() if node["role"] == "sentinel"]


def is_allowed(port, command, **credentials):
    connection = redis.Connection(host="127.0.0.1", port=port, protocol=2, **credentials)
    try:
        connection.send_command(*command.split())
        connection.read_response()
    except (redis.AuthenticationError, redis.exceptions.NoPermissionError):
        return False
    finally:
        connection.disconnect()
    return True


def allows_lookups(rig):
    return is_allowed(sentinel_ports(rig)[-1], "SENTINEL MASTERS")


def allows_changes(rig):
    return any(is_allowed(port, "ACL USERS") for port in sentinel_ports(rig))


def remove_protection(rig):
    """Make running Sentinels like those that commit 8255966f starts."""
    rig.ok("call", "SENTINEL", "CONFIG", "SET", "sentinel-user", "")
    rig.ok("call", "SENTINEL", "CONFIG", "SET", "sentinel-pass", "")
    for port in sentinel_ports(rig):
        password = Path(rig.json("status")["login"]["password_file"]).read_text()
        assert is_allowed(port, "ACL SETUSER default +@all", username="valkey-bootstrap", password=password)
        assert is_allowed(port, "ACL DELUSER valkey-bootstrap")


@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
def test_only_lookups_work_without_the_password(processes, version, tmp_path):
    (tmp_path / "password").write_text("secret")
    flags = (*SMALL, "--password-file", tmp_path / "password", "--server", find_server(version))
    assert "warning: the Sentinels" not in processes.stderr(*flags)
    [port] = sentinel_ports(processes)
    assert [command for command in CHANGES if is_allowed(port, command)] == []
    assert [command for command in LOOKUPS if not is_allowed(port, command)] == []
    if version.startswith("valkey"):
        assert is_allowed(port, "SENTINEL GET-PRIMARY-ADDR-BY-NAME mymaster")
        assert is_allowed(port, "CLIENT SETINFO LIB-NAME app")
    assert is_allowed(port, CHANGES[0], username="valkey-bootstrap", password="secret")
    assert "OK" in processes.ok("call", *CHANGES[0].split())


def test_the_password_suffices_for_a_sentinel_that_is_given_by_its_address(processes, tmp_path):
    (tmp_path / "password").write_text("secret")
    processes.ok(*SMALL, "--password-file", tmp_path / "password")
    [port] = sentinel_ports(processes)
    flags = ("-c", f"127.0.0.1:{port}", "--password-file", tmp_path / "password", "--state-root", tmp_path / "other")
    assert processes.ok("cli", *flags, *CHANGES[0].split()) == "OK\n"
    assert processes.json("doctor", *flags)["sentinel_auth"] is False


def test_a_first_password_protects_them(processes):
    processes.ok(*SMALL)
    assert allows_changes(processes)
    assert "--generate-password" in processes.fails(2, "set", "--sentinel-auth")
    assert "cannot be combined with other changes" in processes.fails(
        2, "set", "--sentinel-auth", "--generate-password"
    )
    processes.ok("set", "--generate-password")
    assert not allows_changes(processes)
    assert allows_lookups(processes)
    processes.ok("set", "--sentinel-auth")
    assert not allows_lookups(processes)


def test_another_user_can_start_them(processes, tmp_path):
    (tmp_path / "users.acl").write_text("user billing on >other ~* &* +@all\n")
    processes.ok(*SMALL, "--generate-password", "--acl-file", tmp_path / "users.acl")
    cluster = blocking.attach(processes.name, login=Credentials("other", "billing"), **processes.where)
    cluster.restart("valkey-sentinel0")
    assert cluster.status().healthy


def test_unprotected_sentinels_stay_healthy_and_restart_with_the_first_of_them(processes):
    """Otherwise that one would reject their votes."""
    processes.ok(*GROUP, "--generate-password")
    remove_protection(processes)
    status = processes.json("status")
    assert (status["health"], status["warnings"]) == ("ok", [])
    processes.ok("doctor")
    processes.kill("valkey-sentinel0")
    processes.ok("start", "--node", "valkey-sentinel0")
    assert not allows_changes(processes)
    processes.kill("valkey-sentinel1", "valkey0")
    until(lambda: processes.primaries() == ["valkey1"], 30)


def test_unprotected_sentinels_on_open_ports_are_reported_until_the_advice_is_followed(processes):
    processes.ok(*SMALL, "--generate-password", "--bind", "0.0.0.0")
    assert processes.json("status")["warnings"] == []
    remove_protection(processes)
    (warning,) = processes.json("status", "--exit-code")["warnings"]
    (finding,) = [each for each in processes.json("doctor")["findings"] if each["cause"] == "open-to-all"]
    (advice,) = re.findall(r"`valkey-bootstrap (.*?)`", warning)
    assert advice in finding["repair"]
    processes.ok(*advice.split())
    assert not allows_changes(processes)
    assert processes.json("status")["warnings"] == []


@pytest.mark.thorough
def test_stopped_sentinels_start_closed(rig):
    rig.ok(*SMALL, "--generate-password")
    rig.ok("stop")
    rig.ok("set", "--sentinel-auth")
    rig.ok("start")
    assert not allows_lookups(rig)


def test_sentinels_that_stay_stopped_are_named(processes):
    processes.ok(*SMALL, "--generate-password")
    processes.ok("stop", "--node", "valkey-sentinel0")
    assert "stay stopped: valkey-sentinel0" in processes.stderr("set", "--sentinel-auth")


@pytest.mark.thorough
def test_a_killed_command_can_be_repeated(rig):
    rig.ok(*SMALL, "--generate-password")
    rig.disturbed("set", "--sentinel-auth", when=phase_reached("sentinels"), then=lambda process: process.kill())
    rig.ok("set", "--sentinel-auth")
    rig.ok("start")  # the kill may have come while the Sentinel was down
    assert not allows_lookups(rig)


def test_a_secret_setting_reaches_the_sentinels_but_not_the_record(processes):
    rig = processes.in_mode("sentinel")
    create = ("--nodes", 1, "--sentinels", 1, "--sentinel-set", "syslog-ident=ldap://app:needle@host")
    rig.ok(*create)
    rig.ok("stop")
    rig.ok(*create)
    assert "needle" not in (rig.directory / "cluster.json").read_text()
    assert "app:needle@host" in (rig.directory / f"{rig.name}-sentinel0/sentinel.conf").read_text()
