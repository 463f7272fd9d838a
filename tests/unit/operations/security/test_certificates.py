"""Which certificates of users are refused. `test_tls.py` shows that real nodes refuse the same ones."""

from __future__ import annotations

from codecs import BOM_UTF8
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from tests.support.certificates import CLIENT, INTERMEDIATE, NODE, REFUSED, ROOT, SERVER, CertKeyPair
from valkey_bootstrap import UsageError
from valkey_bootstrap.operations.security.certificates import check_dates, check_trust, decrypt_key
from valkey_bootstrap.reconcile.connections.credentials import Credentials


@pytest.mark.parametrize(
    ("ca", "certificate", "key"),
    [
        (ROOT.certificate, NODE.certificate + INTERMEDIATE.certificate, NODE.key),
        (ROOT.certificate + INTERMEDIATE.certificate, NODE.certificate, NODE.key),
        (ROOT.certificate, ROOT.certificate, ROOT.key),
        *(
            (ROOT.certificate, both.certificate, both.key)
            for both in [CertKeyPair("both", ROOT, usage=(SERVER, CLIENT))]
        ),
        ("# Főtanúsítvány\n".encode() + ROOT.certificate, ROOT.certificate, ROOT.key),
        (BOM_UTF8 + ROOT.certificate, BOM_UTF8 + ROOT.certificate, BOM_UTF8 + ROOT.key),
    ],
    ids=["chain", "chain in --tls-ca", "signed by itself", "for servers and clients", "comment", "byte order marks"],
)
def test_certificates_that_nodes_accept(ca: bytes, certificate: bytes, key: bytes) -> None:
    check_trust(ca, certificate, key)
    assert Credentials(tls=True, ca=ca.decode()).tls_context().cert_store_stats()["x509"] >= 1


def test_a_single_node_shows_its_certificate_only_as_a_server() -> None:
    server, client = REFUSED["only for servers"], REFUSED["only for clients"]
    check_trust(ROOT.certificate, server.certificate, server.key, server_only=True)
    with pytest.raises(UsageError, match="certificate purpose"):
        check_trust(ROOT.certificate, client.certificate, client.key, server_only=True)


def test_of_stored_certificates_only_the_dates_are_checked() -> None:
    expired_ca = CertKeyPair("old authority", days=-1)
    for ca, owner in ((ROOT, REFUSED["expired"]), (expired_ca, CertKeyPair("node", expired_ca))):
        with pytest.raises(UsageError, match="certificate has expired"):
            check_dates(ca.certificate, owner.certificate, owner.key)
    for name in REFUSED.keys() - {"expired"}:
        check_dates(ROOT.certificate, REFUSED[name].certificate, REFUSED[name].key)
    check_dates(expired_ca.certificate + ROOT.certificate, INTERMEDIATE.certificate, INTERMEDIATE.key)


def test_a_comment_gives_a_key_no_passphrase() -> None:
    key = b"# UNENCRYPTED\n" + NODE.key
    assert decrypt_key(key.decode(), None) == key


@pytest.mark.parametrize(
    ("name", "words", "hint"),
    [
        ("expired", "certificate has expired", "new certificates"),
        ("foreign", "unable to get local issuer certificate", "the issuing CA"),
        ("without its chain", "unable to get local issuer certificate", "append any intermediates"),
        ("only for servers", "certificate purpose", "serverAuth, clientAuth"),
        ("only for clients", "certificate purpose", "serverAuth, clientAuth"),
    ],
)
def test_certificates_that_nodes_refuse(name: str, words: str, hint: str) -> None:
    owner = REFUSED[name]
    with pytest.raises(UsageError, match=words) as caught:
        check_trust(ROOT.certificate, owner.certificate, owner.key)
    assert hint in caught.value.cli_hint


@pytest.mark.parametrize(("key", "words"), [(ROOT.key, "key values mismatch"), (b"key", "not a PEM file")])
def test_the_key_of_another_certificate(key: bytes, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        check_trust(ROOT.certificate, NODE.certificate, key)


def test_a_key_with_a_passphrase() -> None:
    locked = NODE.key_with(serialization.BestAvailableEncryption(b"needle")).decode()
    assert decrypt_key(locked, "needle") == NODE.key
    assert decrypt_key(NODE.key.decode(), "needle") == NODE.key
    for wrong, words in ((None, "requires a passphrase"), ("other", "wrong passphrase")):
        with pytest.raises(UsageError, match=words) as caught:
            decrypt_key(locked, wrong)
        assert "--tls-key-password-file" in caught.value.cli_hint


def test_the_key_of_a_client_certificate_has_a_passphrase(tmp_path: Path) -> None:
    shown, key = tmp_path / "cert", tmp_path / "key"
    shown.write_bytes(NODE.certificate)
    key.write_bytes(NODE.key_with(serialization.BestAvailableEncryption(b"needle")))
    credentials = Credentials(tls=True, certificate=str(shown), key=str(key), key_password="needle")
    assert credentials.tls_context()
    with pytest.raises(UsageError) as caught:
        replace(credentials, key_password=None).tls_context()
    assert "with --tls-key-password-file FILE" in caught.value.cli_hint
