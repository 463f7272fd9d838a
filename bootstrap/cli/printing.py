"""Writes results to stdout, with or without redaction."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping

from valkey_bootstrap.cli import render, style
from valkey_bootstrap.redaction import mask_url_credentials


def print_lines(lines: Iterable[str], *, color: bool = False) -> None:
    print_verbatim(style.sanitize_for_terminal(line, color=color) for line in lines)


def print_json(document: object) -> None:
    """Print a document with the credentials in URLs redacted. JSON encoding already escapes control characters."""
    print_verbatim([render.as_json(map_strings(document, mask_url_credentials))])


def map_strings(value: object, convert: Callable[[str], str]) -> object:
    """Return a JSON value with each of its strings converted. Keys stay as they are."""
    if isinstance(value, Mapping):
        return {key: map_strings(item, convert) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [map_strings(item, convert) for item in value]
    if isinstance(value, str):
        return convert(value)
    return value


def print_verbatim(lines: Iterable[str]) -> None:
    """Print lines without redaction or escaping."""
    for line in lines:
        sys.stdout.write(f"{line}\n")
    sys.stdout.flush()
