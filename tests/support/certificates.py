"""User-supplied certificates: valid ones, and ones that nodes reject."""

from __future__ import annotations

import datetime as dt
from collections.abc import Sequence
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

SERVER, CLIENT = ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH


class CertKeyPair:
    """A certificate and its key. Without an issuer, it is self-signed."""

    def __init__(
        self, name: str, issuer: CertKeyPair | None = None, *, usage: Sequence[x509.ObjectIdentifier] = (),
        days: int = 9, names: Sequence[str] = (),
    ) -> None:  # fmt: skip
        self.name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        self.private = ec.generate_private_key(ec.SECP256R1())
        signer, now = issuer or self, dt.datetime.now(dt.UTC)
        builder = (
            x509.CertificateBuilder().subject_name(self.name).issuer_name(signer.name).serial_number(7)
            .public_key(self.private.public_key()).not_valid_before(now - dt.timedelta(days=10))
            .not_valid_after(now + dt.timedelta(days=days))
        )  # fmt: skip
        if usage:
            builder = builder.add_extension(x509.ExtendedKeyUsage(usage), critical=False)
        else:
            builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        if names:
            sans = [x509.IPAddress(ip_address(host)) if host[0].isdigit() else x509.DNSName(host) for host in names]
            builder = builder.add_extension(x509.SubjectAlternativeName(sans), critical=False)
        self.certificate = builder.sign(signer.private, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
        self.key = self.key_with(serialization.NoEncryption())

    def key_with(self, encryption: serialization.KeySerializationEncryption) -> bytes:
        """The private key as PEM."""
        return self.private.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption)


ROOT = CertKeyPair("root")
INTERMEDIATE = CertKeyPair("middle", ROOT)
NODE = CertKeyPair("node", INTERMEDIATE)

REFUSED = {
    "expired": CertKeyPair("old", ROOT, days=-1),
    "foreign": CertKeyPair("foreign", CertKeyPair("other")),
    "without its chain": NODE,
    "only for servers": CertKeyPair("server", ROOT, usage=[SERVER]),
    "only for clients": CertKeyPair("client", ROOT, usage=[CLIENT]),
}
"""Certificates that are rejected by nodes whose CA is `ROOT`."""
