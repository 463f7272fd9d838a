"""Helpers for the modules that generate snippets."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator

from valkey_bootstrap.exports.client_access import ClientAccess, ClientFile

PASSWORD_VARIABLE = "VALKEY_PASSWORD"  # noqa: S105 -- a variable's name

CONNECT_TIMEOUT_COMMENT = "Give up on a dead node quickly, to find the new primary after a failover."


def string_literal(text: str) -> str:
    """Return a literal in double quotes. JSON's escapes are valid in Python, JavaScript, Go and Java as well."""
    literal = json.dumps(text, ensure_ascii=False)
    # JSON does not escape some characters that control a terminal, or end a line in these languages.
    return re.sub(r"[\x7f-\x9f\u2028\u2029\ufeff\ud800-\udfff]", lambda match: f"\\u{ord(match[0]):04x}", literal)


def path_expression(file: ClientFile, read_variable: str) -> str:
    """Return the code for a file's path. `read_variable` is the code that reads the environment variable ``{}``."""
    return string_literal(file.path) if file.path else read_variable.format(file.variable)


def yaml_scalar(text: str) -> str:
    """Return a YAML scalar, quoted only if it would otherwise be parsed as something else."""
    is_word = re.fullmatch(r"[a-z]([\w./:@-]*\w)?", text)
    is_keyword = re.fullmatch("y|yes|no?|on|off|true|false|null", text)
    if is_word and not is_keyword:
        return text
    return string_literal(text)


def _escape_for_comment(text: str) -> str:
    """Escape text so that it cannot end a comment. Java parses escapes even there, so backslashes are quoted too."""
    if text.isprintable() and "\\" not in text:
        return text
    return ascii(text)


def indented(lines: Iterable[str], prefix: str = "    ") -> Iterator[str]:
    """Indent the lines, but leave empty lines empty."""
    return (f"{prefix}{line}" if line else "" for line in lines)


def required_files_comment(access: ClientAccess, comment_prefix: str) -> list[str]:
    """Return a comment that lists the files to copy, for a snippet that runs without access to them."""
    if not (access.elsewhere and access.files):
        return []
    if len(access.files) == 1:
        advice = "This file is on the machine where the cluster was created: copy or mount it"
    else:
        advice = "These files are on the machine where the cluster was created: copy or mount them"
    return [
        f"{comment_prefix} {advice} where this code runs,",
        f"{comment_prefix} and adjust the path below if needed.",
        *(f"{comment_prefix}   {_escape_for_comment(file)}" for file in access.files),
    ]
