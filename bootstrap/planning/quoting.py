"""Quotes and splits arguments the way servers do in configuration files and in `valkey-cli` (`sdssplitargs`)."""

from __future__ import annotations

import re

# The quantifiers are possessive and match whole runs. Otherwise the regex engine would keep a few hundred bytes of
# backtracking state for each character of a long argument.
_DOUBLE_QUOTED = rb'''"(?P<double>(?:[^"\\]++|\\.)*+)"'''
_SINGLE_QUOTED = rb"'(?P<single>(?:[^']*+(?<=\\)')*[^']*+)'"
_ARGUMENT = re.compile(rb"""(?P<bare>[^\s"']*+)(?:%b|%b)?(?:\s+|$)""" % (_DOUBLE_QUOTED, _SINGLE_QUOTED))
"""One argument: an unquoted part, optionally followed by a double-quoted or single-quoted part."""
_LEADING_WORDS = re.compile(rb"""(?:[^\s"']++\s++)++""")
_QUOTED_PART = re.compile(rb"""%b|%b|["'].*""" % (_DOUBLE_QUOTED, _SINGLE_QUOTED))
_CHUNK = re.compile(rb"(?:[^\\]++|\\x[0-9a-fA-F]{2}|\\.){1,1000}+")
"""A chunk of a quoted string that never ends inside an escape. Unescaping it all in one pass takes too much memory."""
_ESCAPE = re.compile(rb"\\(?:x(?P<hex>[0-9a-fA-F]{2})|(?P<character>.))")
_ESCAPED = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class EscapeError(ValueError):
    r"""A string in double quotes has an unknown escape. A server would read `\u00eb` as `u00eb`."""

    hint = r"write the character itself, or its bytes as \xHH; if it is data, double the backslash"


def quote_arg(value: str) -> str:
    """Quote a value as a single argument."""
    escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("\r", "\\r")
    return f'"{escaped}"'


def split_args(line: bytes) -> list[bytes]:
    """Split a line into unquoted arguments. Raises `EscapeError`, or `ValueError` for a misplaced quote."""
    text = line.strip()
    # For speed: the words before the first quote need no regular expression.
    offset = leading.end() if (leading := _LEADING_WORDS.match(text)) else 0
    args = text[:offset].split()
    while offset < len(text):
        match = _ARGUMENT.match(text, offset)
        if not match:
            raise ValueError("misplaced quote")
        args.append(_unquote(match))
        offset = match.end()
    return args


def mask_quoted(line: bytes) -> bytes:
    """Replace each quoted part of a line with `x`. A quote that is never closed extends to the end."""
    return _QUOTED_PART.sub(b"x", line)


def has_open_quote(line: bytes) -> bool:
    """Return whether a line has a quote that is never closed."""
    return any(part.lastgroup is None for part in _QUOTED_PART.finditer(line))


def _unquote(match: re.Match[bytes]) -> bytes:
    bare, double_quoted, single_quoted = match.groups()
    if double_quoted:
        chunks = (_ESCAPE.sub(_unescape, chunk[0]) for chunk in _CHUNK.finditer(double_quoted))
        return b"".join([bare, *chunks])
    if single_quoted:
        return bare + single_quoted.replace(b"\\'", b"'")
    return bare


def _unescape(escape: re.Match[bytes]) -> bytes:
    if escape["hex"]:
        return bytes([int(escape["hex"], 16)])
    character = escape["character"]
    if character.isalnum() and character not in _ESCAPED:
        raise EscapeError(rf"the unsupported escape `\{character.decode()}`")
    return _ESCAPED.get(character, character)
