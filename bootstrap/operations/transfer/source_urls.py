"""Parses a source argument: a path, standard input, or a server with its credentials."""

from __future__ import annotations

import os

from valkey_bootstrap.data.mapped_file import source_error
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.connections.urls import TLS_BY_SCHEME, URL_SYNTAX, ServerUrl, is_url, parse_url

STANDARD_INPUT = "-"


def parse_remote_source(source: str) -> ServerUrl | None:
    """Return the server that a source refers to, or None for a path. Raises `UsageError` for an invalid URL."""
    if os.path.lexists(source):
        return None
    if is_url(source):
        return _parse_source_url(source)
    try:
        return ServerUrl(source, Address.parse(source))
    except ValueError:
        return None


def _parse_source_url(url: str) -> ServerUrl:
    scheme, _, _ = url.partition("://")
    if scheme.lower() not in TLS_BY_SCHEME:
        raise source_error(
            url, "is not a server URL", f"if it is a file, download it first; for a server, use {URL_SYNTAX}"
        )
    try:
        return parse_url(url)
    except UsageError as error:
        error.code = "bad-source"
        raise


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
