"""Creates the certificates of a cluster's servers, and the certificate authority (CA) that signs them."""

from __future__ import annotations

import datetime as dt
import ipaddress
import re
import ssl
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from valkey_bootstrap import clock
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.addressing import ALL_INTERFACES, LOOPBACK
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.reconcile.connections.credentials import not_pem_error
from valkey_bootstrap.text import listing

CA_VALIDITY_DAYS = 3650
NODE_VALIDITY_DAYS = 397
"""The validity period of a node's certificate: the maximum that browsers accept."""

RENEW_BEFORE = dt.timedelta(days=30)
"""Certificates that expire within this time are replaced."""

_ENCRYPTED_KEY = re.compile(r"-----BEGIN ENCRYPTED |Proc-Type: *4,ENCRYPTED")
"""The header of an encrypted private key, in PKCS #8 and in OpenSSL's legacy format."""

# OpenSSL's verification error codes (`X509_V_ERR_...` in x509_vfy.h).
_NOT_YET_VALID = 9
_EXPIRED = 10
_WRONG_PURPOSE = 26

_HANDSHAKE_ROUNDS = 3
"""How many times each side of an in-memory handshake is advanced."""

_VERIFY_HINTS = {
    _NOT_YET_VALID: "correct the clock, or wait until the certificate is valid",
    _EXPIRED: "pass new certificates to `create`: --tls-ca FILE --tls-cert FILE --tls-key FILE",
    _WRONG_PURPOSE: "servers and clients present it: use extendedKeyUsage = serverAuth, clientAuth, and no nsCertType",
}
"""Hints by verification error code."""

_CHAIN_HINT = "pass the issuing CA, and append any intermediates to the node certificate"


def make_ca(cluster: str) -> tuple[bytes, bytes]:
    """Create a CA for the nodes of one cluster, and return its certificate and private key as PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"valkey-bootstrap {cluster}")])
    builder = _certificate_builder(name, name, key.public_key(), CA_VALIDITY_DAYS, is_ca=True)
    certificate = builder.sign(key, hashes.SHA256())
    return certificate.public_bytes(serialization.Encoding.PEM), _key_to_pem(key)


def make_certificate(
    ca: tuple[bytes, bytes], node: str, hosts: Iterable[str], *, days: float = NODE_VALIDITY_DAYS
) -> tuple[bytes, bytes]:
    """Create the PEM certificate and private key that a node presents both as a server and as a client.

    `ca` is the result of `make_ca`. The validity period of `days` starts an hour in the past.
    """
    usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    names = x509.SubjectAlternativeName([_general_name(host) for host in dict.fromkeys(hosts)])
    return _issue(ca, node, days, [usage, names])


def make_client_certificate(ca: tuple[bytes, bytes]) -> tuple[bytes, bytes]:
    """Create a client certificate and its key. It expires with the CA, because this tool cannot renew its copies."""
    return _issue(ca, "client", CA_VALIDITY_DAYS, [x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])])


def _issue(
    ca: tuple[bytes, bytes], common_name: str, days: float, extensions: Iterable[x509.ExtensionType]
) -> tuple[bytes, bytes]:
    ca_certificate, ca_key = ca
    issuer = x509.load_pem_x509_certificate(ca_certificate)
    signer = serialization.load_pem_private_key(ca_key, None)
    assert isinstance(signer, ec.EllipticCurvePrivateKey), "authorities are made by `make_ca`"
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
    builder = _certificate_builder(name, issuer.subject, key.public_key(), days, is_ca=False)
    authority = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    for extension in (authority, *extensions):
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM), _key_to_pem(key)


def alternative_names(certificate: bytes) -> x509.SubjectAlternativeName | None:
    """Return a certificate's subjectAltName, if it has one. Raises `UsageError` if it cannot be parsed."""
    try:
        extensions = x509.load_pem_x509_certificate(certificate).extensions
    except ValueError as error:
        raise not_pem_error("certificate") from error
    return next((item.value for item in extensions if isinstance(item.value, x509.SubjectAlternativeName)), None)


def certificate_hosts(certificate: bytes) -> frozenset[str]:
    """Return the names and addresses that a certificate is valid for."""
    names = alternative_names(certificate)
    if names is None:
        return frozenset()
    addresses = map(str, names.get_values_for_type(x509.IPAddress))
    return frozenset([*names.get_values_for_type(x509.DNSName), *addresses])


def is_reusable(certificate: bytes, hosts: frozenset[str]) -> bool:
    """Return whether a certificate is valid for all these names and addresses, and does not expire soon."""
    expires_at = x509.load_pem_x509_certificate(certificate).not_valid_after_utc
    return expires_at - clock.now() > RENEW_BEFORE and hosts <= certificate_hosts(certificate)


def node_hosts(node: PlannedNode) -> frozenset[str]:
    """Return all names and addresses by which a node is reached."""
    addresses = node.addresses
    hosts = [
        address.host
        for address in (addresses.host, addresses.network, addresses.control, addresses.meet, addresses.announced)
        if address
    ]
    if node.container:
        hosts += [node.name, node.container.address]
    bind_addresses = [address for address in node.setting("bind").split() if address != ALL_INTERFACES]
    return frozenset([*hosts, *bind_addresses, "localhost", "127.0.0.1", "::1"])


def check_hosts(certificate: bytes, nodes: Sequence[PlannedNode]) -> None:
    """Check that a user-supplied certificate is valid for all addresses that clients connect to."""
    covered = certificate_hosts(certificate)
    required = {
        address.host for node in nodes for address in (node.addresses.control, node.addresses.announced) if address
    }
    missing = sorted(host for host in required if not _is_covered(host, covered))
    if missing:
        raise UsageError(
            f"the certificate is not valid for {listing(missing, 4)}, which clients connect to",
            code="certificate-names",
            hint=f"{_missing_hosts_hint(covered, nodes)}; or pass --tls alone to generate a certificate",
        )


def _missing_hosts_hint(covered: frozenset[str], nodes: Sequence[PlannedNode]) -> str:
    """Advise on a certificate that lacks hosts. One for localhost works if the containers announce 127.0.0.1."""
    steps = []
    if "localhost" in covered and LOOPBACK not in covered:
        steps.append(f"add IP:{LOOPBACK} to its subjectAltName")
    published = [address for node in nodes if node.container for address in node.container.published]
    if covered & {"localhost", LOOPBACK} and any(address.loopback for address in published):
        steps.append(f"create the cluster with --announce client-address, so that nodes announce {LOOPBACK}")
    return ", and ".join(steps) or "add the missing hosts to its subjectAltName"


def _is_covered(host: str, covered: frozenset[str]) -> bool:
    """Return whether a certificate covers a host, either exactly or with a wildcard for its first label."""
    _, dot, domain = host.partition(".")
    return host in covered or (bool(dot) and f"*.{domain}" in covered)


def decrypt_key(key: str, passphrase: str | None) -> bytes:
    """Return a private key without encryption, because servers cannot prompt for a passphrase."""
    if not _ENCRYPTED_KEY.search(key):
        return key.encode()
    try:
        private_key = serialization.load_pem_private_key(key.encode(), (passphrase or "").encode())
    except (TypeError, ValueError) as error:
        raise UsageError(
            "wrong passphrase for the private key" if passphrase else "the private key requires a passphrase",
            code="bad-certificates",
            hint="pass the passphrase with --tls-key-password-file FILE",
        ) from error
    return _key_to_pem(private_key)


def to_pkcs8(key: bytes) -> bytes:
    """Return an unencrypted private key in PKCS #8, the only format that Java reads."""
    try:
        return _key_to_pem(serialization.load_pem_private_key(key, None))
    except (ValueError, UnsupportedAlgorithm):
        return key  # `check_trust` decides whether it is usable


def passes_strict_verification(ca: bytes, certificate: bytes, key: bytes) -> bool:
    """Return False if Python 3.13 rejects a certificate by default, for example since its CA has no key usage."""
    try:
        return _try_handshake(ca, certificate, key, passphrase="", server_only=True, strict=True) is None
    except UsageError:
        return True  # unknown; see `check_dates`


def check_dates(ca: bytes, certificate: bytes, key: bytes) -> None:
    """Check that a user-supplied certificate and its CAs are currently valid. Otherwise no client could connect."""
    try:
        error = _try_handshake(ca, certificate, key, passphrase="", server_only=True)
    except UsageError:
        return  # only the servers can load these files, for example with a passphrase from their settings
    if error is not None and error.verify_code in (_NOT_YET_VALID, _EXPIRED):
        raise _verification_error(error) from error


def check_trust(ca: bytes, certificate: bytes, key: bytes, *, passphrase: str = "", server_only: bool = False) -> None:
    """Check that nodes accept each other with a user-supplied certificate.

    A certificate is rejected if and only if it would prevent the cluster from forming.

    Args:
        passphrase: the passphrase that servers use to decrypt the key, if it is stored encrypted.
        server_only: whether no client presents the certificate, as with a single node without mutual TLS.
    """
    error = _try_handshake(ca, certificate, key, passphrase=passphrase, server_only=server_only)
    if error is not None:
        raise _verification_error(error) from error


def _try_handshake(
    ca: bytes, certificate: bytes, key: bytes, *, passphrase: str, server_only: bool, strict: bool = False
) -> ssl.SSLCertVerificationError | None:
    """Perform a TLS handshake in memory, and return the verification error, if any.

    As on the cluster bus, both sides present the certificate and neither checks the host name.
    """
    client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    for context in (client_context, server_context):
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        _load_pem_files(context, ca, certificate, key, passphrase)
    if strict:
        client_context.verify_flags |= ssl.VERIFY_X509_STRICT
    if server_only:
        server_context.verify_mode = ssl.CERT_NONE
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server)
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(_HANDSHAKE_ROUNDS):
        for peer in (client, server):
            try:
                peer.do_handshake()
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLCertVerificationError as error:
                return error
    return None


def _load_pem_files(context: ssl.SSLContext, ca: bytes, certificate: bytes, key: bytes, passphrase: str) -> None:
    """Load each PEM from a separate file, as servers do, so that OpenSSL skips comments and byte order marks."""
    with TemporaryDirectory() as directory:
        ca_file, certificate_file, key_file = (Path(directory, name) for name in ("ca", "certificate", "key"))
        ca_file.write_bytes(ca)
        certificate_file.write_bytes(certificate)
        key_file.write_bytes(key)
        try:
            context.load_verify_locations(ca_file)
        except ssl.SSLError as error:
            raise not_pem_error("CA certificate") from error
        try:
            context.load_cert_chain(certificate_file, key_file, passphrase)
        except ssl.SSLError as error:
            reason = error.reason.replace("_", " ").lower() if error.reason else "not a PEM file"
            raise UsageError(
                f"the certificate cannot be used with this private key: {reason}",
                code="bad-certificates",
                hint="pass a matching certificate and key, both in PEM format",
            ) from error


def _verification_error(error: ssl.SSLCertVerificationError) -> UsageError:
    return UsageError(
        f"nodes do not accept the certificate: {error.verify_message}",
        code="bad-certificates",
        hint=_VERIFY_HINTS.get(error.verify_code, _CHAIN_HINT),
    )


def _signing_time() -> dt.datetime:
    """Return the real time. If cryptography was first used under freezegun, it only accepts freezegun's subclass."""
    kind = getattr(sys.modules.get("freezegun.api"), "FakeDatetime", dt.datetime)
    return kind.fromtimestamp(clock.time(), dt.UTC)


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, days: float, *, is_ca: bool
) -> x509.CertificateBuilder:
    # Backdate the certificate, or a machine whose clock is slightly behind would reject it as not yet valid.
    not_before = _signing_time() - dt.timedelta(hours=1)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(not_before + dt.timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(_key_usage(is_ca=is_ca), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_ca, content_commitment=False, key_encipherment=False, data_encipherment=False,
        key_agreement=False, key_cert_sign=is_ca, crl_sign=is_ca, encipher_only=False, decipher_only=False,
    )  # fmt: skip


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _key_to_pem(key: PrivateKeyTypes) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
