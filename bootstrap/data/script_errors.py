"""Detects common mistakes in a command file and suggests fixes. All functions are pure."""

from __future__ import annotations

import re
from typing import NamedTuple

from valkey_bootstrap.data.mapped_file import AOF_HINT
from valkey_bootstrap.planning.comments import MARKERS
from valkey_bootstrap.planning.quoting import has_open_quote, mask_quoted

_COMMAND = re.compile(rb"[A-Za-z][\w.-]*")
_TRANSACTION_COMMAND = re.compile(rb"MULTI|EXEC|DISCARD|WATCH", re.IGNORECASE)
_CONNECTION_COMMAND = re.compile(rb"[PS]?SUBSCRIBE|MONITOR|AUTH|HELLO|RESET|QUIT", re.IGNORECASE)
_PROMPT = re.compile(rb"[\w.:\[\]()/-]{0,100}>|\$|(redis|valkey)(-cli(\.exe)?)?", re.IGNORECASE)
_LUA_COMMAND = re.compile(rb"(EVAL(_RO)?|SCRIPT\s+LOAD|FUNCTION\s+LOAD)\s", re.IGNORECASE)
_RARE_LINE_END = re.compile("\v|\f|\x85|\N{LINE SEPARATOR}|\N{PARAGRAPH SEPARATOR}".encode())

_UTF8_HINT = r"save it as UTF-8; in a value, write other bytes as \xHH inside double quotes"


class ScriptProblem(NamedTuple):
    """Why a file cannot be loaded, phrased to follow the file's name, and how to fix it."""

    reason: str
    hint: str


def check_text(number: int, text: bytes) -> ScriptProblem | None:
    """Return a problem if a stripped line is not UTF-8, or consists of several lines with other ends than LF."""
    try:
        text.decode()
    except UnicodeDecodeError:
        return ScriptProblem(f"is not UTF-8 text on line {number}", _UTF8_HINT)
    # Removing the quoted parts can be slow, so only a line that has such a character pays for it.
    has_rare_end = _RARE_LINE_END.search(text) and _RARE_LINE_END.search(mask_quoted(text))
    if b"\r" in text or has_rare_end:
        hint = r"save it with LF or CRLF line endings; in a value, write a line break as \n or \r inside double quotes"
        return ScriptProblem(f"has a line ending other than LF or CRLF on line {number}", hint)
    return None


def explain_misplaced_quote(number: int, text: bytes) -> ScriptProblem:
    """Explain why a line cannot be split into arguments."""
    is_open = has_open_quote(text)
    if is_open and _LUA_COMMAND.match(text):
        hint = r"write it on one line, in double quotes, with \n for line breaks"
        return ScriptProblem(f"has a multi-line Lua script starting on line {number}", hint)
    hint = """wrap a value that contains quotes in the other kind of quote: '{"a": 1}'"""
    if is_open:
        hint += r"; a command cannot span lines, so write a newline as \n inside double quotes"
    return ScriptProblem(f"has a misplaced quote on line {number}", hint)


def check_command_name(number: int, command: bytes) -> ScriptProblem | None:
    """Return a problem if a line does not begin with a command name. Whether the server knows it is checked later."""
    if _PROMPT.fullmatch(command):
        hint = "keep only the commands: remove the prompts and the replies"
        return ScriptProblem(f"has the prompt `{command.decode()}` on line {number}", hint)
    if not _COMMAND.fullmatch(command):
        return ScriptProblem(f"is not a snapshot, and line {number} is not a command", _invalid_command_hint(command))
    return None


def check_supported(number: int, command: bytes, *, is_resp: bool) -> ScriptProblem | None:
    """Return a problem if a command changes the state of the connection on which a file is loaded."""
    if _TRANSACTION_COMMAND.fullmatch(command):
        reason = "but loading does not support transactions"
        hint = (
            "remove MULTI and EXEC (command order is preserved); or pipe the file into `valkey-bootstrap cli` "
            "(in a cluster, the keys of a transaction must share a slot)"
        )
        if is_resp:
            hint = f"remove MULTI and EXEC; if this is an AOF, {AOF_HINT}"
    elif _CONNECTION_COMMAND.fullmatch(command):
        reason = "which would change the state of the connection that loads the file"
        hint = "remove this line"
    else:
        return None
    return ScriptProblem(f"has {command.decode()} on line {number}, {reason}", hint)


def _invalid_command_hint(command: bytes) -> str:
    if b"\0" in command:
        return "if it is a command file, save it as UTF-8"
    if command.startswith(MARKERS):
        return "start comments with `#`"
    return "pass a snapshot (dump.rdb), a directory written by `save`, HOST:PORT, or a file with one command per line"
