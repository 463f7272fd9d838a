"""Formats and parses connection URLs, such as ``rediss://USER:PASSWORD@HOST:PORT/0?ssl_ca_certs=FILE``.

The query parameters are those of `from_url` in redis-py and valkey-py.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from urllib.parse import parse_qs, quote, unquote, urlencode

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER
from valkey_bootstrap.reconcile.connections.credentials import Credentials, auth_kwargs

TLS_BY_SCHEME = {"redis": False, "valkey": False, "rediss": True, "valkeys": True}
URL_SYNTAX = "redis://HOST:PORT/DATABASE, with any user and password before the host"
CA_ONLY_HINT = "to verify only the CA, use the URL `rediss://HOST:PORT?ssl_check_hostname=False`"
CERTIFICATE_NAME_HINT = f"use an address that the certificate is valid for; {CA_ONLY_HINT}"
CERTIFICATE_HINT = (
    f"pass its CA certificate with --tls-ca FILE, and connect to an address that its certificate covers; {CA_ONLY_HINT}"
)
_DEFAULT_PORT = 6379

_HOST_AND_QUERY = re.compile(r"(?:^|@)(?P<host>[^@?]*)\?(?:[^@]*&)?(?:password|username|client_name|ssl_\w+)=")
"""Matches an address that is followed by a query option whose value may contain an ``@``."""


def format_url(address: Address, credentials: Credentials) -> str:
    """Return the URL of a server, including the password."""
    scheme = "rediss" if credentials.tls else "redis"
    userinfo = ""
    if credentials.username or credentials.password:
        # valkey-cli does not accept an empty user name.
        user = quote(credentials.user or DEFAULT_USER, safe="")
        password = quote(credentials.password or "", safe="", errors="surrogateescape")
        userinfo = f"{user}:{password}@"
    url = f"{scheme}://{userinfo}{address}"
    tls_options = {name: value for name, value in auth_kwargs(credentials).items() if name.startswith("ssl_")}
    if "ssl_exclude_verify_flags" in tls_options:
        tls_options["ssl_exclude_verify_flags"] = "VERIFY_X509_STRICT"
    if tls_options:
        url += "?" + urlencode(tls_options, safe="/", errors="surrogateescape", quote_via=quote)
    return url


def format_public_url(address: Address, credentials: Credentials) -> str:
    """Return the URL for output. It names the TLS files, but has no user and no password."""
    return format_url(address, replace(credentials, user=None, password=None, key_password=None, ca=""))


@dataclass(frozen=True, slots=True)
class ServerUrl:
    """The parts of a URL.

    Args:
        name: the URL without its credentials and query.
        database: None if the URL names none.
    """

    name: str
    address: Address
    database: int | None = None
    credentials: Credentials = field(default_factory=Credentials, repr=False)

    def merge_credentials(self, flags: Credentials) -> Credentials:
        """Combine the URL's credentials with those from the flags.

        The URL's user and password win. Its TLS files do not, since their paths may be those of another machine.
        """
        own = self.credentials
        merged = replace(flags, user=own.user or flags.user, tls=own.tls or flags.tls)
        if not own.check_hostname:
            merged = replace(merged, check_hostname=False)
        if own.has_cert_reqs_none:
            merged = replace(merged, has_cert_reqs_none=True)
        if own.password:
            merged = replace(merged, password=own.password, password_file="")
        if not (flags.ca or flags.ca_file):
            merged = replace(merged, ca=own.ca, ca_file=own.ca_file)
        if own.certificate and not flags.certificate:
            key_password = flags.key_password or own.key_password
            merged = replace(merged, certificate=own.certificate, key=own.key, key_password=key_password)
        return merged


def is_url(text: str) -> bool:
    return "://" in text


def parse_url(url: str) -> ServerUrl:
    """Parse a URL. Raises `UsageError` if it is invalid."""
    # `urlsplit` would cut a password at a `/`, `?` or `#` that is not escaped.
    scheme, _, rest = url.partition("://")
    if scheme.lower() not in TLS_BY_SCHEME:
        raise _invalid_url_error(scheme, "is not the URL of a Valkey or Redis server")
    userinfo, rest = _split_at_host(rest)
    rest, _, query = rest.partition("?")
    host, _, path = rest.partition("/")
    options = {key: values[-1] for key, values in parse_qs(query).items()}
    database = path.strip("/") or options.get("db", "")
    _, _, after_ipv6_address = host.rpartition("]")
    has_port = ":" in after_ipv6_address
    try:
        address = Address.parse(host if has_port else f"{host}:{_DEFAULT_PORT}")
        db_index = int(database) if database else None
    except ValueError:
        raise _invalid_url_error(scheme, "has an invalid host, port or database") from None
    user, password = _split_userinfo(userinfo)
    credentials = Credentials(
        password=password or options.get("password"),
        user=user or options.get("username"),
        tls=TLS_BY_SCHEME[scheme.lower()],
        ca=options.get("ssl_ca_data", ""),
        ca_file=options.get("ssl_ca_certs", ""),
        certificate=options.get("ssl_certfile", ""),
        key=options.get("ssl_keyfile", ""),
        key_password=options.get("ssl_password"),
        check_hostname=options.get("ssl_check_hostname", "").lower() != "false",
        has_cert_reqs_none=options.get("ssl_cert_reqs", "").lower() in ("none", "cert_none"),
    )
    return ServerUrl(f"{scheme}://{address}/{database}".removesuffix("/"), address, db_index, credentials)


def _split_at_host(text: str) -> tuple[str, str]:
    """Split a URL without its scheme at the ``@`` before the host. Passwords on either side may contain one, too."""
    match = _HOST_AND_QUERY.search(text)
    if match:
        return text[: match.start()], text[match.start("host") :]
    userinfo, _, rest = text.rpartition("@")
    return userinfo, rest


def _invalid_url_error(scheme: str, reason: str) -> UsageError:
    # Do not echo the URL: if the `@` is missing, the credentials are parsed as the host.
    return UsageError(f"`{scheme}://...` {reason}", code="bad-address", hint=f"use {URL_SYNTAX}")


def _split_userinfo(userinfo: str) -> tuple[str, str]:
    """Return the user and the password. As in `valkey-cli -u`, a value without a colon is the password."""
    if ":" not in userinfo:
        return "", unquote(userinfo)
    user, _, password = userinfo.partition(":")
    return unquote(user), unquote(password)


def url_to_address(ref: str) -> str:
    """Return the ``host:port`` of a URL. A name or an address is returned unchanged."""
    return str(parse_url(ref).address) if is_url(ref) else ref


def with_url_credentials(credentials: Credentials, refs: Iterable[str]) -> Credentials:
    """Add the credentials of those `refs` that are URLs."""
    for url in filter(is_url, refs):
        credentials = parse_url(url).merge_credentials(credentials)
    return credentials


def refuse_database(refs: Iterable[str], command: str) -> None:
    """Raise `UsageError` if a URL selects a database, since `command` would silently use another one."""
    for url in map(parse_url, filter(is_url, refs)):
        if url.database:
            hint = "omit the database from the URL; `valkey-bootstrap cli` runs commands in any database"
            raise UsageError(f"`{command}` cannot select database {url.database}", code="bad-address", hint=hint)
