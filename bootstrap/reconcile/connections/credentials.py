"""The authentication and TLS settings of a connection, and their form as arguments for redis-py."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER, PASSWORD_VARIABLE

if TYPE_CHECKING:
    import ssl


@dataclass(frozen=True, slots=True)
class Credentials:
    """The authentication and TLS settings that a client needs to connect to nodes.

    Connections use `password` and `ca`. Printed commands and code snippets refer to the files instead, since the
    password never appears in a plan, an event, a record or a message.

    Args:
        password: the user's password. None without authentication, or if the password is unknown.
        user: the user to authenticate as. None without authentication, or for the default user.
        password_file: the file whose first line is the password, "" if there is none.
        tls: whether connections are encrypted.
        ca: the trusted CA certificates in PEM format. "" uses `ca_file`, or else the system's trust store.
        ca_file: the file that contains `ca`, "" if there is none.
        certificate: the path of the client certificate, "" for none.
        key: the path of the client certificate's key.
        key_password: the passphrase of this key, if it has one.
        key_password_file: the file whose first line is this passphrase, "" if there is none.
        check_hostname: whether a server's certificate must name its host. The CA is verified in any case.
        strict: whether the certificates pass `ssl.VERIFY_X509_STRICT`, the default since Python 3.13. If not, clients
            that are created for you disable that flag.
    """

    password: str | None = field(default=None, repr=False)
    user: str | None = None
    password_file: str = ""
    tls: bool = False
    ca: str = field(default="", repr=False)
    ca_file: str = ""
    certificate: str = ""
    key: str = ""
    key_password: str | None = field(default=None, repr=False)
    key_password_file: str = ""
    check_hostname: bool = field(default=True, repr=False)
    strict: bool = field(default=True, repr=False)
    # Whether a URL has ``ssl_cert_reqs=none``. That option is ignored, which a certificate error points out.
    has_cert_reqs_none: bool = field(default=False, repr=False, compare=False, kw_only=True)
    # Whether a connection continues as the default user if the server rejects the password.
    is_password_optional: bool = field(default=False, repr=False, kw_only=True)

    @property
    def username(self) -> str | None:
        """The user name to pass to clients. None without authentication, and for the default user."""
        return None if self.user == DEFAULT_USER else self.user

    @property
    def flags(self) -> tuple[str, ...]:
        """The command-line flags for these credentials. A password without a file comes from the environment."""
        values = {
            "--user": self.username,
            "--password-file": self.password_file,
            "--tls-ca": self.ca_file,
            "--tls-cert": self.certificate,
            "--tls-key": self.key,
            "--tls-key-password-file": self.key_password_file,
        }
        args = []
        if self.tls:
            args.append("--tls")
        for flag, value in values.items():
            if value:
                args += [flag, value]
        return tuple(args)

    @property
    def cli_variable(self) -> str:
        """The environment variable assignment that passes the password to ``valkey-cli``, as a command prefix."""
        if not self.user:
            return ""
        return f"REDISCLI_AUTH={self.password_in_shell} "

    @property
    def password_in_shell(self) -> str:
        """A shell expression that expands to the password, read from its file or its environment variable."""
        if self.password_file:
            return f'"$(head -n 1 {shlex.quote(self.password_file)})"'
        return f'"${PASSWORD_VARIABLE}"'

    def cli_flags(self, ca_file: str = "") -> str:
        """Return the flags of ``valkey-cli`` for user and TLS.

        Args:
            ca_file: the path at which ``valkey-cli`` finds the certificates to trust; "" for `self.ca_file`.
        """
        args = []
        if self.username:
            args += ["--user", self.username]
        if self.tls:
            args.append("--tls")
            if self.ca_file:
                args += ["--cacert", ca_file or self.ca_file]
            if self.certificate:
                args += ["--cert", self.certificate]
            if self.key:
                args += ["--key", self.key]
        return "".join(f"{shlex.quote(arg)} " for arg in args)

    def tls_context(self) -> ssl.SSLContext | None:
        """Return a new TLS context with these settings, or None for plain text.

        Raises:
            UsageError: the certificates or the key cannot be used.
        """
        if not self.tls:
            return None
        import ssl

        # `ssl` accepts only ASCII, but comments between the certificates may contain other characters, and the file may
        # begin with a byte order mark.
        trusted = self.ca.encode("ascii", "ignore").decode()
        try:
            if trusted:
                context = ssl.create_default_context(cadata=trusted)
            else:
                context = ssl.create_default_context(cafile=self.ca_file or None)
        except ssl.SSLError as error:
            raise not_pem_error("CA certificate") from error
        except OSError as error:
            raise UsageError(f"`{self.ca_file}` cannot be read: {error.strerror}", code="bad-certificates") from error
        # Since Python 3.13, the default flags reject CAs that servers and other clients accept.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        context.check_hostname = self.check_hostname
        if self.certificate:
            try:
                # Without a password, OpenSSL would prompt for one on the terminal.
                context.load_cert_chain(self.certificate, self.key or None, self.key_password or "")
            except OSError as error:  # includes `ssl.SSLError`
                raise UsageError(
                    f"the client certificate `{self.certificate}` cannot be used: {error.strerror or error}",
                    code="bad-certificates",
                    hint="pass a matching pair of PEM files as certificate and key; if the key has a passphrase,"
                    " pass it with --tls-key-password-file FILE",
                ) from error
        return context


DISCOVERY_KWARGS: Mapping[str, float | None] = {"socket_timeout": 1.0, "socket_connect_timeout": 1.0, "retry": None}
"""Makes redis-py ask the next node for the primary after a second. By default, a frozen Sentinel costs a minute."""


def must_relax_verification(credentials: Credentials) -> bool:
    """Return whether this Python rejects the certificates by default.

    Only then do clients get the option against it, since valkey-py and redis-py before 7 do not accept that option.
    """
    return not credentials.strict and sys.version_info >= (3, 13)


def auth_kwargs(credentials: Credentials) -> dict[str, Any]:
    """Return the authentication and TLS keyword arguments for redis-py and valkey-py."""
    kwargs: dict[str, Any] = {}
    if credentials.tls:
        kwargs["ssl"] = True
        if credentials.ca_file:
            kwargs["ssl_ca_certs"] = credentials.ca_file
        elif credentials.ca:
            kwargs["ssl_ca_data"] = credentials.ca
        client_cert = {
            "ssl_certfile": credentials.certificate,
            "ssl_keyfile": credentials.key,
            "ssl_password": credentials.key_password,
        }
        kwargs |= {name: value for name, value in client_cert.items() if value}
        if not credentials.check_hostname:
            kwargs["ssl_check_hostname"] = False
        if must_relax_verification(credentials):
            import ssl

            kwargs["ssl_exclude_verify_flags"] = [ssl.VERIFY_X509_STRICT]
    if credentials.username is not None:
        kwargs["username"] = credentials.username
    if credentials.password is not None:
        kwargs["password"] = credentials.password
    return kwargs


def not_pem_error(description: str) -> UsageError:
    """Return the error for a certificate that was passed in a non-PEM format, or as a file path."""
    hint = "pass the contents of a PEM file, including `-----BEGIN CERTIFICATE-----`"
    return UsageError(f"the {description} is not in PEM format", code="bad-certificates", hint=hint)
