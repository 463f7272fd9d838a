"""Sentinels without a password on opened ports: the warnings, and `set --sentinel-auth`, which closes them."""

import re
import subprocess

import pytest
import redis

from tests.support.commands.rigs import phase_reached, port_of
from tests.support.prerequisites import require_binary
from valkey_bootstrap import blocking

pytestmark = [pytest.mark.servers, pytest.mark.xdist_group("firewall")]

SMALL = ("--mode", "sentinel", "--replicas", 0, "--sentinels", 1)
WARNING = "the Sentinels have no password"


@pytest.fixture
def address():
    """An address of this machine outside 127.0.0.0/8, to which other machines have no route."""
    ip = require_binary("ip", "root")
    host = "198.51.100.77"
    subprocess.run([ip, "address", "replace", f"{host}/32", "dev", "lo"], check=True)
    yield host
    subprocess.run([ip, "address", "delete", f"{host}/32", "dev", "lo"], check=True)


def sentinel_is_open(rig, host="127.0.0.1"):
    with redis.Redis(host, port_of(rig.nodes()[-1]), protocol=2) as client:
        try:
            return client.execute_command("SENTINEL", "SET", "mymaster", "quorum", 1) == b"OK"
        except redis.AuthenticationError:
            return False


@pytest.mark.sampled("process")
@pytest.mark.root
def test_they_are_reported_until_the_advice_is_followed(address, rig):
    flags = (*SMALL, "--generate-password", "--bind" if rig.runtime == "process" else "--expose", address)
    assert WARNING in rig.ok(*flags, "--dry-run")
    created = rig(*flags)
    assert created.returncode == 0, created.stderr
    assert (created.stdout + created.stderr).count(WARNING) == 1
    assert sentinel_is_open(rig, address)
    (warning,) = rig.json("status", "--exit-code")["warnings"]
    (finding,) = [each for each in rig.json("doctor")["findings"] if each["cause"] == "open-sentinels"]
    (advice,) = re.findall(r"`valkey-bootstrap (.*?)`", warning)
    assert advice in finding["repair"]

    assert f"{rig.name}-sentinel0" in rig.ok(*advice.split(), "--dry-run")
    assert sentinel_is_open(rig, address)
    rig.ok(*advice.split())
    assert not sentinel_is_open(rig, address)
    assert WARNING not in rig.stderr(*flags) + rig.ok("status", "--exit-code") + rig.ok("doctor")


@pytest.mark.root
def test_a_first_password_leaves_them_open_and_says_so(address, processes):
    assert WARNING not in processes.stderr(*SMALL, "--bind", address, "--insecure")
    assert "--generate-password" in processes.fails(2, "set", "--sentinel-auth")
    assert "cannot be combined with other changes" in processes.fails(
        2, "set", "--sentinel-auth", "--generate-password"
    )
    assert WARNING in processes.stderr("set", "--generate-password")


@pytest.mark.thorough
@pytest.mark.root
def test_run_warns(address, processes):
    assert WARNING in processes.stderr("run", *SMALL, "--bind", address, "--generate-password", "--tls", "--", "true")


@pytest.mark.thorough
@pytest.mark.root
def test_they_stay_closed_after_a_reset_and_fail_over(address, processes):
    with blocking.cluster(**processes.spec(mode="sentinel", bind=address, user="app"), login="secret") as cluster:
        assert WARNING in cluster.status().unprotected
        cluster.protect_sentinels()
        cluster.kill(0)
        with cluster.client() as client:
            assert client.set("key", "value")
        cluster.reset()
        assert cluster.status().unprotected == ""
        assert not sentinel_is_open(processes, address)


@pytest.mark.thorough
def test_stopped_sentinels_start_closed(rig):
    assert WARNING not in rig.stderr(*SMALL, "--generate-password")
    rig.ok("stop")
    rig.ok("set", "--sentinel-auth")
    rig.ok("start")
    assert not sentinel_is_open(rig)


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
    assert not sentinel_is_open(rig)


def test_a_secret_setting_reaches_the_sentinels_but_not_the_record(processes):
    rig = processes.in_mode("sentinel")
    create = ("--nodes", 1, "--sentinels", 1, "--sentinel-set", "syslog-ident=ldap://app:needle@host")
    rig.ok(*create)
    rig.ok("stop")
    rig.ok(*create)
    assert "needle" not in (rig.directory / "cluster.json").read_text()
    assert "app:needle@host" in (rig.directory / f"{rig.name}-sentinel0/sentinel.conf").read_text()
