"""`create --dry-run -v` shows the configuration and the commands that `create` uses, without secrets."""

import pytest

import valkey_bootstrap


def test_shared_settings_are_shown_once(command):
    args = ("--nodes", 3, "--runtime", "docker", "--set", "save=60 1", "--dry-run")
    text = command.ok(*args, "-v")
    assert text.count('\n  save "60 1"\n') == text.count("\n  cluster-enabled yes\n") == 1
    for node in command.json(*args)["nodes"]:
        host = node["addresses"]["announced"].partition(":")[0]
        assert f"configuration of {node['name']}:\n  cluster-announce-ip {host}\n" in text
        assert node["settings"].items() >= {("cluster-announce-ip", host), ("save", "60 1")}
    assert "cluster-enabled" not in command.ok(*args)


@pytest.mark.parametrize("output", ["text", "json"])
@pytest.mark.parametrize("flag", ["--set", "--sentinel-set"])
@pytest.mark.parametrize("setting", ["tls-key-file-pass=needle", "syslog-ident=ldap://app:needle@host"])
def test_no_secret_is_shown(command, output, flag, setting):
    timeout = ("--sentinel-set", "down-after-milliseconds=777")
    printed = command.ok("--mode", "sentinel", flag, setting, *timeout, "--dry-run", "-v", "-o", output)
    assert setting.partition("=")[0] in printed
    assert "777" in printed
    assert "needle" not in printed


def test_a_plan_conceals_the_secrets_of_sentinels():
    assert "needle" not in repr(
        valkey_bootstrap.plan(mode="sentinel", sentinel_settings={"tls-key-file-pass": "needle"})
    )


def test_every_temporary_change_is_listed(command):
    args = ("--nodes", 4, "--replicas", 1)
    listed = {(entry["node"], entry["command"]) for entry in command.json(*args, "--dry-run", "-v")["commands"]}
    command.ok(*args)
    sent = {(node, " ".join(map(str, words))) for node, words in command.changed() if words[0] in ("ACL", "CONFIG")}
    assert {(node, text) for node, text in listed if text.startswith(("ACL", "CONFIG"))} == sent
