"""The modes in the files that `export` prints."""

import pytest


def test_a_configuration_file_gives_the_same_compose_file_as_flags(command, tmp_path):
    file = tmp_path / "queue.toml"
    file.write_text('mode = "sentinel"\nquorum = 1\nsentinel_settings = {failover-timeout = "9"}\n')
    flags = ("--mode", "sentinel", "--quorum", "1", "--sentinel-set", "failover-timeout=9")
    text = command.ok("export", "--format", "compose", "--config", file)
    assert "VALKEY_BOOTSTRAP_QUORUM: 1" in text
    assert text == command.ok("export", "--format", "compose", *flags)


@pytest.mark.parametrize("kind", [("compose", "--per-node"), ("kubernetes",)])
def test_other_files_are_only_for_clusters(command, tmp_path, kind):
    file = tmp_path / "queue.toml"
    file.write_text('mode = "sentinel"\nquorum = 1\n')
    for flags in (("--mode", "standalone"), ("--mode", "sentinel", "--sentinel-auth"), ("--config", file)):
        [line] = command.fails(2, "export", "--format", *kind, *flags).splitlines()
        assert f"{kind[-1]} is only for clusters" in line
        assert line.endswith("(only-for-clusters)")
    assert command.ok("export", "--format", *kind, "--mode", "cluster") == command.ok("export", "--format", *kind)


@pytest.mark.parametrize("flags", [(), ("--per-node",)])
def test_a_compose_file_keeps_all_settings_but_secret_ones(command, tmp_path, flags):
    file = tmp_path / "valkey.toml"
    file.write_text('[settings]\nmaxmemory = "64mb"\n"ldap.search_bind_passwd" = "hunter2"\n')
    done = command(
        "export", "--format", "compose", "--config", file, "--set", "ldap.servers=ldap://a:hunter2@b", *flags
    )
    assert "64mb" in done.stdout
    assert "hunter2" not in done.stdout + done.stderr
    assert "omits ldap.search_bind_passwd: it is a secret" in done.stderr
    assert "omits ldap.servers: it is a secret" in done.stderr


def test_a_compose_file_does_not_pass_for_a_copy_of_a_cluster(command):
    command.ok("create", "shop", "--nodes", 3)
    stderr = command("export", "shop", "--format", "compose").stderr
    assert 'does not copy the existing "shop"' in stderr


def test_a_compose_file_is_not_exported_without_the_requested_tls(command):
    assert "omit --tls" in command.fails(2, "export", "--format", "compose", "--tls")


def test_only_local_processes_share_a_socket(command):
    socket = ("--set", "unixsocket=/data/socket")
    assert "only valkey0 listens" in command.ok("--dry-run", "--json", "--runtime", "process", *socket)
    done = command("export", "--format", "kubernetes", *socket)
    assert "unixsocket /data/socket" in done.stdout
    assert "only valkey0 listens" not in done.stderr


def test_a_compose_file_omits_the_secrets_of_sentinels(command):
    settings = ("--sentinel-set", "tls-key-file-pass=hunter2", "--sentinel-set", "parallel-syncs=2")
    done = command("export", "--format", "compose", "--mode", "sentinel", *settings)
    assert "--sentinel-set=parallel-syncs=2" in done.stdout
    assert "hunter2" not in done.stdout + done.stderr
    assert "omits tls-key-file-pass: it is a secret" in done.stderr
