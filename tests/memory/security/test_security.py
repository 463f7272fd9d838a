"""Credentials and certificates of existing clusters: which ones new and running servers get."""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest
from cryptography.hazmat.primitives import serialization

import valkey_bootstrap
from tests.support.commands.in_memory import InMemoryCli
from valkey_bootstrap import UsageError
from valkey_bootstrap.operations.security.certificates import certificate_hosts, make_ca, make_certificate
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.server_config import KEY_FILE
from valkey_bootstrap.reconcile.connections.base import Unreachable
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.testing import FakeServer, FakeServers

THREE = ("--nodes", 3, "--replicas", 0)


def stored(command: InMemoryCli) -> dict[str, bytes]:
    """Return the secret files of the cluster."""
    return dict(anyio.run(command.runtime.stored_secrets, "valkey").files)


def expire_soon(command: InMemoryCli, *nodes: str) -> dict[str, bytes]:
    """Give nodes certificates that are due for renewal. Return the secret files of the cluster."""
    files = stored(command)
    for name in nodes:
        pair = make_certificate(
            (files["ca.crt"], files["ca.key"]), name, certificate_hosts(files[f"{name}.crt"]), days=20
        )
        files[f"{name}.crt"], files[f"{name}.key"] = pair
    anyio.run(command.runtime.store_secrets, "valkey", files)
    return files


def reloaded(command: InMemoryCli) -> list[str]:
    """Return the servers that were told to load a certificate."""
    return [name for name, words in command.servers.journal if words[:3] == ("CONFIG", "SET", "tls-ca-cert-file")]


def test_certificates_are_renewed_for_a_server_when_it_loads_them(command: InMemoryCli) -> None:
    """A certificate that is stored counts as loaded. If it is not, it expires while its server runs."""
    command.ok(*THREE, "--tls")
    files = expire_soon(command, "valkey0", "valkey1", "valkey2")

    def renewed() -> set[str]:
        return {name for name, content in stored(command).items() if content != files.get(name)} - {"valkey3.key"}

    command.ok("add-node")
    assert renewed() == {"valkey3.crt"}
    command.ok("stop", "--node", 0)
    command.ok("start", "--node", 0)
    assert renewed() == {"valkey3.crt", "valkey0.crt", "valkey0.key"}
    command.ok("restart", "--node", 1)
    assert renewed() == {"valkey3.crt", "valkey0.crt", "valkey0.key", "valkey1.crt", "valkey1.key"}
    assert reloaded(command) == []
    command.ok("start")
    assert reloaded(command) == ["valkey2"]


def test_a_server_with_an_expired_certificate_is_not_stopped_if_it_saves_nothing(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    command.ok(*THREE, "--tls", "--set", "appendonly=no", "--set", "save=")
    command.fill()
    expire_soon(command, "valkey0")

    def refuse(_: FakeServers, address: Address, __: Credentials) -> FakeServer:
        raise Unreachable(f"{address} presents a certificate that fails verification", code="certificate")

    with monkeypatch.context() as patched:
        patched.setattr(FakeServers, "reach", refuse)
        stderr = command.fails(4, "start")
    assert "they are only in memory (data-loss)" in stderr
    assert "to discard them: `valkey-bootstrap stop valkey`, then run the same command again" in stderr
    assert command.kept()


def test_running_servers_get_certificates_for_an_announced_host(command: InMemoryCli) -> None:
    command.ok(*THREE, "--tls")
    # After that the command fails, because servers in memory refuse to announce a host.
    command.fails(5, "announce", 6379, 6380, 6381, "--announce-host", "cache.example")
    assert reloaded(command) == ["valkey0", "valkey1", "valkey2"]
    assert "cache.example" in certificate_hosts(stored(command)["valkey0.crt"])


def certificate_flags(directory: Path, *, days: float = 9) -> list[str | Path]:
    """Return the flags for new certificates of the user, whose key has the passphrase "needle"."""
    issuer = make_ca("given")
    certificate, key = make_certificate(issuer, "any", ["127.0.0.1"], days=days)
    locked = serialization.load_pem_private_key(key, None).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"needle"),
    )
    parts = {"ca": issuer[0], "cert": certificate, "key": locked, "key-password-file": b"needle\n"}
    for name, content in parts.items():
        (directory / name).write_bytes(content)
    return [word for name in parts for word in (f"--tls-{name}", directory / name)]


def test_an_expired_certificate_is_refused_before_a_server_starts(command: InMemoryCli, tmp_path: Path) -> None:
    stderr = command.fails(2, *THREE, *certificate_flags(tmp_path, days=0.01))
    assert "nodes do not accept the certificate: certificate has expired (bad-certificates)" in stderr
    assert not list(command.servers)


def test_the_setting_of_the_servers_decrypts_a_key_too(command: InMemoryCli, tmp_path: Path) -> None:
    without_passphrase = certificate_flags(tmp_path)[:-2]
    command.ok(*THREE, *without_passphrase, "--set", "tls-key-file-pass=needle")
    assert b"BEGIN PRIVATE KEY" in stored(command)[KEY_FILE]


def test_another_certificate_for_an_existing_cluster_is_checked(command: InMemoryCli, tmp_path: Path) -> None:
    flags = certificate_flags(tmp_path)
    command.ok(*THREE, *flags)
    before = dict(stored(command))
    (tmp_path / "ca").write_bytes(make_ca("other")[0])
    assert "nodes do not accept the certificate" in command.fails(2, *THREE, *flags)
    assert stored(command) == before


def test_a_host_that_the_users_certificate_lacks_is_not_announced(command: InMemoryCli, tmp_path: Path) -> None:
    command.ok(*THREE, *certificate_flags(tmp_path))
    stderr = command.fails(2, "announce", 6379, 6380, 6381, "--announce-host", "cache.example")
    assert "the certificate is not valid for cache.example" in stderr
    assert command.json("status")["nodes"][0]["addresses"]["host"] == "127.0.0.1:6379"


@pytest.mark.parametrize("flag", ["--password-file", "--generate-password", "--acl-file"])
def test_a_password_for_an_open_cluster_is_refused(command: InMemoryCli, flag: str, tmp_path: Path) -> None:
    command.ok(*THREE)
    (tmp_path / "given").write_text("user default on >secret ~* &* +@all")
    stderr = command.fails(4, "create", *([flag] if flag.startswith("--generate") else [flag, tmp_path / "given"]))
    reason = "with a different ACL file" if flag == "--acl-file" else "without a password"
    assert f'error: the cluster "valkey" exists {reason} (login-differs)' in stderr


@pytest.mark.parametrize("mode", ["cluster", "standalone", "sentinel"])
@pytest.mark.parametrize("flags", [(), ("--dry-run", "--survey")], ids=["create", "survey"])
def test_an_acl_file_that_disables_default_leads_to_another_user(command, tmp_path, mode, flags):
    users = tmp_path / "users"
    users.write_text("user default off\nuser admin on >secret ~* &* +@all\n")
    stderr = command.fails(2, "create", "--mode", mode, "--acl-file", users, *flags)
    assert "the ACL file disables the user default" in stderr
    assert "(password-missing)" in stderr
    assert "enabled users (admin) has all permissions, choose it with --user" in stderr


def test_an_open_cluster_can_be_used_while_the_password_of_another_one_is_in_the_environment(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    command.ok(*THREE)
    command.ok("stop")
    monkeypatch.setenv("VALKEY_BOOTSTRAP_PASSWORD", "of another cluster")
    command.ok("start")
    command.ok("status", "--exit-code")
    command.ok("restart", "--node", 0)
    command.ok("scale", "--nodes", 4)


def test_a_wrong_password_is_neither_stored_nor_given_to_a_server(
    command: InMemoryCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    right = tmp_path / "right"
    right.write_text("right")
    command.ok(*THREE, "--password-file", right)
    # On another machine, the password is not stored.
    command.runtime._clusters["valkey"].secrets.clear()
    command.ok("stop", "--node", 0)
    with monkeypatch.context() as patched:
        patched.setenv("VALKEY_BOOTSTRAP_PASSWORD", "wrong")
        for words in (("create",), ("start",), ("start", "--node", 0)):
            stderr = command.fails(4, *words)
            assert 'the cluster "valkey" exists with a different password (login-differs)' in stderr
            assert "pass the correct password with --password-file" in stderr
    assert not command.servers.running("valkey0")
    command.ok("create", "--password-file", right)
    assert stored(command) == {"password": b"right"}


def test_a_password_that_was_changed_on_the_servers_can_be_restored(command: InMemoryCli) -> None:
    command.ok(*THREE, "--generate-password")
    for server in command.servers:
        server.settings["requirepass"] = "other"
    stderr = command.fails(5, "create")
    repair = "restart valkey --node valkey0 --node valkey1 --node valkey2"
    assert (
        f"a restart restores users and passwords unless `ACL SAVE` overwrote them: `valkey-bootstrap {repair}`"
        in stderr
    )
    command.ok(*repair.split())
    command.ok("status", "--exit-code")


def test_a_password_that_acl_save_stored_can_be_given(command: InMemoryCli, tmp_path: Path) -> None:
    old, new, users = (tmp_path / name for name in ("old", "new", "users"))
    old.write_text("old")
    new.write_text("new")
    users.write_text("user default on >old ~* &* +@all")
    command.ok(*THREE, "--password-file", old, "--acl-file", users)
    for server in command.servers:
        server.settings["requirepass"] = "new"
    assert "with a different password (login-differs)" in command.fails(4, "create", "--password-file", users)
    command.ok("create", "--password-file", new)
    command.ok("stop")
    # No server can check this one, which may be meant for another cluster.
    assert "omit the password" in command.fails(4, "create", "--password-file", old)
    assert stored(command)["password"] == b"new"
    assert {server.settings["masterauth"] for server in command.servers} == {"new"}


def test_no_server_starts_without_the_clusters_acl_file(
    command: InMemoryCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    users, password = tmp_path / "users", tmp_path / "password"
    users.write_text("user default on >secret ~* &* +@all")
    password.write_text("secret")
    command.ok(*THREE, "--password-file", password, "--acl-file", users)
    # For another user of the container engine, no secrets are stored.
    command.runtime._clusters["valkey"].secrets.clear()
    monkeypatch.setenv("VALKEY_BOOTSTRAP_PASSWORD", "secret")
    command.ok("restart")
    command.ok("create", "--acl-file", users)
    assert {server.settings["aclfile"] for server in command.servers} == {"users.acl"}


async def test_paths_are_not_mistaken_for_certificates(command: InMemoryCli) -> None:
    paths = valkey_bootstrap.Certificates("/ca.pem", "/server.pem", "/server.key")
    with pytest.raises(UsageError, match="the certificate is not in PEM format"):
        await valkey_bootstrap.create(nodes=3, runtime="process", tls=True, certificates=paths)
    assert not await command.runtime.inventory()
    with pytest.raises(UsageError, match="the CA certificate is not in PEM format"):
        Credentials(tls=True, ca="/ca.pem").tls_context()
    with pytest.raises(UsageError, match="the client certificate `/client` cannot be used: No such file"):
        Credentials(tls=True, certificate="/client").tls_context()


def test_certificates_may_have_comments_in_any_language() -> None:
    assert Credentials(tls=True, ca=f"# Autorité\n{make_ca('c')[0].decode()}").tls_context()


async def test_a_handle_keeps_its_credentials_after_a_start(command: InMemoryCli) -> None:
    async with valkey_bootstrap.cluster(nodes=3, runtime="process", user="app", login="own", tls=True) as cluster:
        credentials = Credentials("other", "ops", certificate="/client.crt", key="/client.key")
        others = await valkey_bootstrap.attach(cluster.name, runtime="process", login=credentials)
        await others.stop()
        assert (await others.start()).healthy
        given = others.connection_kwargs()
        assert [given[name] for name in ("username", "ssl_certfile", "ssl_keyfile")] == [
            "ops", "/client.crt", "/client.key",
        ]  # fmt: skip


def test_new_servers_get_the_password_of_the_clusters_own_user(command: InMemoryCli, tmp_path: Path) -> None:
    own, other = tmp_path / "own", tmp_path / "other"
    own.write_text("own")
    other.write_text("other")
    (tmp_path / "users").write_text("user ops on >other ~* &* +@all")
    command.ok(*THREE, "--user", "app", "--password-file", own)
    command.ok("set", "--acl-file", tmp_path / "users")
    auth_flags = ("--user", "ops", "--password-file", other)
    command.ok("add-node", *auth_flags)
    assert command.servers["valkey3"].settings["masterauth"] == "own"
    # On another machine, the password is not stored.
    command.runtime._clusters["valkey"].secrets.clear()
    assert 'the user app of the cluster "valkey" needs a password' in command.fails(2, "add-node", *auth_flags)


def test_a_snippet_for_another_location_reads_no_local_files(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    command.ok(*THREE, "--tls", "--generate-password")
    for program in (command.ok("export", "--no-files"), command.ok("export", "--no-files", "--audience", "network")):
        assert 'password=os.environ["VALKEY_PASSWORD"]' in program
        assert 'ssl_ca_certs=os.environ["VALKEY_CA_FILE"]' in program
    monkeypatch.setenv("VALKEY_BOOTSTRAP_NO_FILES", "1")
    assert command.ok("export") == command.ok("export", "--no-files")


def test_repeating_the_first_command_closes_a_bus_that_was_opened_later(command: InMemoryCli) -> None:
    def is_bus_open() -> bool:
        [record] = anyio.run(command.runtime.inventory)
        return record.insecure

    first = ("create", *THREE, "--bind", "0.0.0.0", "--generate-password")
    command.ok(*first)
    assert not is_bus_open()
    command.ok("create", "--insecure")
    command.ok("create")
    assert is_bus_open()
    command.ok(*first)
    assert not is_bus_open()
