"""Reads a password file, and refuses a first line that is probably not the password."""

from __future__ import annotations

import os
import re
from pathlib import Path

from valkey_bootstrap.config.input_files import read_text
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.comments import has_comment, may_start_comment

# A name is in one case, or says what it is. A random password mixes the cases, and base64 has `=` only at its end.
_NAME = r"(?:[A-Z_][A-Z\d_]++|[a-z_][a-z\d_.-]++|(?i:(?=[\w.-]*?(?:pass|secret|pwd?\b))[\w.-]++))"
_ASSIGNMENT = rf"(?:(?:export|set) ++|\$env:)?{_NAME} *+= *+[^=]"
_PASSWORD_SETTING = r"(?i:\w*?password(?:=$|: )|(?:requirepass|masterauth|primaryauth) )"  # noqa: S105 -- a pattern


def read_password_file(file: Path, *, alternative: str = "") -> str:
    """Return the password on the first line of a file. No error repeats it.

    Args:
        alternative: another way to pass a password that only looks like a mistake, for the hint.
    """
    first, *others = _read_lines(file)
    if cause := _find_ambiguity(first, has_more_text=any(map(str.strip, others))):
        hint = "put only the password on that line"
        if alternative:
            hint += f"; if that is the password, pass it in {alternative} instead"
        raise UsageError(f"the first line of `{file}` {cause}", code="bad-password-file", hint=hint)
    return first


def read_passphrase_file(file: Path) -> str:
    """Return the first line of a file, whatever it looks like. A wrong passphrase fails to decrypt its key."""
    return _read_lines(file)[0]


def _read_lines(file: Path) -> list[str]:
    if len(file.parts) == 1 and not os.path.lexists(file):
        # Do not echo the argument: it may be the password itself.
        hint = "pass the path to a file with the password on its first line, not the password itself"
        raise UsageError("the password file does not exist", code="bad-password-file", hint=hint)
    lines = read_text(file, code="bad-password-file").splitlines()
    if not lines or not lines[0]:
        raise UsageError(f"`{file}` contains no password", code="bad-password-file", hint="put it on the first line")
    return lines


def _find_ambiguity(line: str, *, has_more_text: bool) -> str:
    # A password may start with `#` or `[`, too.
    if has_comment(line.encode()) or (has_more_text and may_start_comment(line.encode())):
        return "has a comment"
    if has_more_text and re.fullmatch(r"\[.*\]|---|\{|[\w.-]++:", line):
        return "starts a configuration file"
    if re.match(f"{_ASSIGNMENT}|{_PASSWORD_SETTING}", line):
        return "has a name before the password, as in NAME=value"
    if line != line.strip():
        return "starts or ends with a space"
    if re.fullmatch(r"""(["']).*\1""", line):
        return "is in quotes"
    return ""
