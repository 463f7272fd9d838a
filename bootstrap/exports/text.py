"""Helpers for the modules that write example programs."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator

from valkey_bootstrap.exports.client_access import ClientAccess

PASSWORD_VARIABLE = "VALKEY_PASSWORD"  # noqa: S105 -- a variable's name
CA_VARIABLE = "VALKEY_CA_FILE"


def quoted(text: str) -> str:
    """Return a literal in double quotes. JSON's escapes are valid in Python, JavaScript, Go and Java as well."""
    return json.dumps(text, ensure_ascii=False)


def indented(lines: Iterable[str], by: str = "    ") -> Iterator[str]:
    """Indent the lines, but leave empty lines empty."""
    return (f"{by}{line}" if line else "" for line in lines)


def about_files(access: ClientAccess, mark: str) -> list[str]:
    """Return a comment that lists the files to copy, for a program that runs in a place without these files."""
    if not (access.elsewhere and access.files):
        return []
    if len(access.files) == 1:
        advice = "This file is on the machine where the cluster was created: copy or mount it"
    else:
        advice = "These files are on the machine where the cluster was created: copy or mount them"
    return [
        f"{mark} {advice} where this program runs,",
        f"{mark} and correct the path below if it is another one there.",
        *(f"{mark}   {file}" for file in access.files),
    ]
