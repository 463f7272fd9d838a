"""Writes results to stdout, with or without redaction."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping

from valkey_bootstrap.cli import render, style
from valkey_bootstrap.redaction import mask_url_credentials


def print_lines(lines: Iterable[str], *, color: bool = False) -> None:
    print_verbatim(style.sanitize_for_terminal(line, color=color) for line in lines)


def print_json(document: object) -> None:
    print_verbatim([render.as_json(_redact_json(document))])


def _redact_json(value: object) -> object:
    """Return a JSON value with the credentials in URLs redacted. JSON encoding already escapes control characters."""
    if isinstance(value, Mapping):
        return {key: _redact_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_redact_json(item) for item in value]
    if isinstance(value, str):
        return mask_url_credentials(value)
    return value


def print_verbatim(lines: Iterable[str]) -> None:
    """Print lines without redaction or escaping."""
    for line in lines:
        sys.stdout.write(f"{line}\n")
    sys.stdout.flush()
