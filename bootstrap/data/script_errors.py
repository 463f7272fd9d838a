"""Detects common mistakes in a command file and suggests fixes. All functions are pure."""

from __future__ import annotations

import re
from typing import NamedTuple

from valkey_bootstrap.data.mapped_file import AOF_HINT

_COMMAND = re.compile(rb"[A-Za-z][\w.-]*")
_TRANSACTION_COMMAND = re.compile(rb"MULTI|EXEC|DISCARD|WATCH", re.IGNORECASE)
_CONNECTION_COMMAND = re.compile(rb"[PS]?SUBSCRIBE|MONITOR|AUTH|HELLO|RESET|QUIT", re.IGNORECASE)
_PROMPT = re.compile(rb"[\w.:\[\]()/-]{0,100}>|\$|(redis|valkey)(-cli(\.exe)?)?", re.IGNORECASE)
_LUA_COMMAND = re.compile(rb"(EVAL(_RO)?|SCRIPT\s+LOAD|FUNCTION\s+LOAD)\s", re.IGNORECASE)
_QUOTED = re.compile(rb'"(?:[^"\\]++|\\.)*+"|' + rb"'[^']*+'")

_SUSPICIOUS_PATTERNS = {
    # A pattern outside quotes -> why it is probably not meant as data.
    rb"(?i)(?<!\sGET)\s#(\s|$)|\s\s#|\s#[a-z]+\s+[a-z]": "`#` and what follows: a comment needs its own line",
    rb";(\s|$)": "a `;`: a command ends with its line, and without one",
    "\\s(\u201c|\u201e|\u2018)".encode(): "typographic quotation marks: only \" and ' hold words together",
    "\N{NO-BREAK SPACE}".encode(): "a no-break space: it does not separate words",
}


class ScriptProblem(NamedTuple):
    """Why a file cannot be loaded, phrased to follow the file's name, and how to fix it."""

    reason: str
    hint: str


def lint_line(text: bytes) -> list[str]:
    """Return warnings about the parts of a line that are treated as data, probably unintentionally."""
    unquoted = _QUOTED.sub(b"x", text)
    return [warning for pattern, warning in _SUSPICIOUS_PATTERNS.items() if re.search(pattern, unquoted)]


def explain_misplaced_quote(number: int, text: bytes) -> ScriptProblem:
    """Explain why a line cannot be split into arguments."""
    unquoted = _QUOTED.sub(b"x", text)
    is_open = b'"' in unquoted or b"'" in unquoted
    if is_open and _LUA_COMMAND.match(text):
        hint = r"write it on one line, in double quotation marks, with \n between its lines"
        return ScriptProblem(f"has a Lua script over several lines, from line {number} on", hint)
    hint = """write a value with quotation marks in the other kind: '{"a": 1}'"""
    if is_open:
        hint += r"; a command ends with its line, so write \n for a new line in double quotation marks"
    elif text.endswith((b'";', b"';")):
        hint = "remove the `;` at the end: commands end without one"
    return ScriptProblem(f"has a misplaced quotation mark in line {number}", hint)


def check_command_name(number: int, command: bytes) -> ScriptProblem | None:
    """Return a problem if a line does not begin with a command name. Whether the server knows it is checked later."""
    if _PROMPT.fullmatch(command):
        hint = "keep only the commands: remove that from each line, and remove the replies"
        return ScriptProblem(f"has the prompt `{command.decode()}` in line {number}", hint)
    if not _COMMAND.fullmatch(command):
        return ScriptProblem(f"is no snapshot, and its line {number} is no command", _invalid_command_hint(command))
    return None


def check_supported(number: int, command: bytes, *, is_resp: bool) -> ScriptProblem | None:
    """Return a problem if a command changes the state of the connection on which a file is loaded."""
    if _TRANSACTION_COMMAND.fullmatch(command):
        reason = "but loading does not support transactions"
        hint = "remove MULTI and EXEC, which keeps the order; or pipe the file into `valkey-bootstrap cli`"
        if is_resp:
            hint = f"remove MULTI and EXEC; if this is an append-only file, {AOF_HINT}"
    elif _CONNECTION_COMMAND.fullmatch(command):
        reason = "which would change the connection that loads the file"
        hint = "remove this line"
    else:
        return None
    return ScriptProblem(f"has {command.decode()} in line {number}, {reason}", hint)


def _invalid_command_hint(command: bytes) -> str:
    if command.startswith((b"//", b"--", b"/*")):
        return "begin a comment with `#`"
    if command.endswith(b";"):
        return "remove the `;`: commands end without one"
    return "give a snapshot (dump.rdb), a folder of `save`, HOST:PORT, or one command on each line"
