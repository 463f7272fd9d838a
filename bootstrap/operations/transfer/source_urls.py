"""Parses a source argument: a path, standard input, or a server with its credentials."""

from __future__ import annotations

import os
from dataclasses import dataclass, field, replace
from urllib.parse import parse_qs, unquote

from valkey_bootstrap.data.mapped_file import source_error
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.nodes import Credentials

STANDARD_INPUT = "-"

_TLS_BY_SCHEME = {"redis": False, "valkey": False, "rediss": True, "valkeys": True}
_DEFAULT_PORT = 6379
_URL_SYNTAX = "redis://HOST:PORT/DATABASE, with `USER:PASSWORD@` before the host if it needs a login"


@dataclass(frozen=True, slots=True)
class RemoteSource:
    """A server to load data from.

    Args:
        name: the source as written in a command, without credentials.
        database: the only database to load. None means all.
    """

    name: str
    address: Address
    database: int | None = None
    tls: bool = False
    user: str | None = None
    password: str | None = field(default=None, repr=False)

    def merge_credentials(self, defaults: Credentials) -> Credentials:
        """Return the URL's credentials, with missing values taken from `defaults`, which come from the flags."""
        credentials = replace(defaults, user=self.user or defaults.user, tls=self.tls or defaults.tls)
        if self.password:
            return replace(credentials, password=self.password, password_file="")
        return credentials


def parse_remote_source(source: str) -> RemoteSource | None:
    """Return the server that a source refers to, or None for a path. Raises `UsageError` for an invalid URL."""
    if os.path.lexists(source):
        return None
    if "://" in source:
        return _parse_url(source)
    try:
        return RemoteSource(source, Address.parse(source))
    except ValueError:
        return None


def _parse_url(url: str) -> RemoteSource:
    # `urlsplit` would cut a password at a `/`, `?` or `#` that is not escaped.
    scheme, _, rest = url.partition("://")
    if scheme.lower() not in _TLS_BY_SCHEME:
        raise source_error(url, "is no URL of a server", f"download a file first; a server is {_URL_SYNTAX}")
    userinfo, _, rest = rest.rpartition("@")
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
        # Do not echo the URL: if the `@` is missing, the credentials are parsed as the host.
        raise source_error(f"{scheme}://...", "has no valid host, port or database", f"write {_URL_SYNTAX}") from None
    user, password = _split_userinfo(userinfo)
    return RemoteSource(
        name=f"{scheme}://{address}/{database}".removesuffix("/"),
        address=address,
        database=db_index,
        tls=_TLS_BY_SCHEME[scheme.lower()],
        user=user or options.get("username"),
        password=password or options.get("password"),
    )


def _split_userinfo(userinfo: str) -> tuple[str, str]:
    """Return the user and the password. As in `valkey-cli -u`, a value without a colon is the password."""
    if ":" not in userinfo:
        return "", unquote(userinfo)
    user, _, password = userinfo.partition(":")
    return unquote(user), unquote(password)


def is_standard_input(source: str) -> bool:
    return source == STANDARD_INPUT and not os.path.lexists(source)


def canonical_source(source: str) -> str:
    """Return a source in a form that works from any directory, without credentials."""
    server = parse_remote_source(source)
    if server is not None:
        return server.name
    if is_standard_input(source) or "\0" in source:
        return source
    return os.path.realpath(source)
