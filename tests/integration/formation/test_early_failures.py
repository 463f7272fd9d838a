"""No mode waits for what cannot happen, or for the replication delays of a stock configuration."""

import pytest

from tests.support.commands.rigs import every_mode
from tests.support.raw_client import ask

PAIR = ("--nodes", 2, "--replicas", 1)


@pytest.fixture
def password(tmp_path):
    (tmp_path / "password").write_text("secret")
    return ("--password-file", tmp_path / "password")


@pytest.mark.sampled("standalone")
@every_mode
def test_create_fails_early_if_its_user_may_not_run_info(processes, tmp_path, password):
    (tmp_path / "acl").write_text("user app on >secret ~* &* +@all -info\n")
    exit_code = 5 if processes.mode == "cluster" else 6
    stderr = processes.fails(exit_code, *PAIR, *password, "--acl-file", tmp_path / "acl", "--user", "app")
    assert "NOPERM" in stderr
    assert "not ready after" not in stderr


@pytest.mark.sampled("sentinel")
@every_mode
def test_start_fails_early_if_a_replica_cannot_authenticate(processes, password):
    rig = processes
    rig.ok(*PAIR, *password)
    rig.ok("call", "--node", 1, "CONFIG", "SET", "masterauth", "wrong")
    rig.ok("call", "--node", 0, "CLIENT", "KILL", "TYPE", "replica")
    stderr = rig.error(6, "not-converged", "start")
    assert f"cannot become ready: {rig.node(1)}: cannot authenticate" in stderr
    assert "CONFIG SET masterauth" in stderr


@pytest.mark.sampled("heal-cluster", "start-cluster")
@every_mode
@pytest.mark.parametrize("line", ["heal", "restart --node 1", "start --node 1"], ids=["heal", "rolling", "start"])
def test_commands_fail_early_if_a_started_replica_may_not_sync(processes, line):
    rig = processes
    rig.ok(*PAIR)
    rig.ok("stop", "--node", 1)
    rig.ok("call", "--node", 0, "ACL", "SETUSER", "default", "-psync", "-sync")
    stderr = rig.error(6, "not-converged", *line.split())
    assert "cannot become ready" in stderr
    assert "psync" in stderr.lower()


def test_a_node_joins_although_another_replica_cannot_sync(processes, password):
    rig = processes
    rig.ok("--nodes", 3, "--replicas", 2, *password)
    rig.ok("call", "--node", 1, "CONFIG", "SET", "masterauth", "wrong")
    rig.ok("stop", "--node", 2)
    rig.ok("call", "--node", 0, "CLIENT", "KILL", "TYPE", "replica")
    # Its full sync takes long enough for a diagnosis.
    rig.ok("call", "--node", 0, "SET", "key", "value")
    rig.ok("call", "--node", 0, "CONFIG", "SET", "rdb-key-save-delay", 4_000_000)
    rig.ok("start", "--node", 2)
    assert "master_link_status:up" in rig.ok("call", "--node", 2, "INFO", "replication")


@pytest.mark.sampled("standalone")
@every_mode
def test_no_command_waits_for_the_configured_sync_delay(processes):
    rig = processes
    # This delay is far longer than the timeout of any command.
    settings = {"repl-diskless-sync": "yes", "repl-diskless-sync-delay": "3600", "repl-diskless-load": "disabled"}
    rig.ok(*PAIR, *(f"--set={key}={value}" for key, value in settings.items()))
    rig.fill()
    rig.ok("stop")
    rig.ok("start")
    rig.ok("restart")
    assert rig.kept()
    for port in rig.ports():
        assert {key: ask(port, "CONFIG", "GET", key)[1] for key in settings} == settings
