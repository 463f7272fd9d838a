"""Reads and writes quoted words as servers do, in configuration files and in `valkey-cli` (`sdssplitargs`)."""

from __future__ import annotations

import re

_WORD = re.compile(rb"""(?P<bare>[^\s"']*)(?:"(?P<double>(?:[^"\\]|\\.)*)"|'(?P<single>(?:\\'|[^'])*)')?(?:\s+|$)""")
"""A word: text without quotation marks, and then perhaps text in double or in single ones."""
_ESCAPE = re.compile(rb"\\(?:x(?P<hex>[0-9a-fA-F]{2})|(?P<character>.))")
_ESCAPED = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def quoted(value: str) -> str:
    """Return a value as one word."""
    escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n").replace("\r", "\\r")
    return f'"{escaped}"'


def split_words(line: bytes) -> list[bytes]:
    """Return the words of a line without their quotation marks. Raises `ValueError` if one of these is misplaced."""
    text = line.strip()
    words = []
    at = 0
    while at < len(text):
        word = _WORD.match(text, at)
        if not word:
            raise ValueError("misplaced quotation mark")
        words.append(_unquoted(word))
        at = word.end()
    return words


def _unquoted(word: re.Match[bytes]) -> bytes:
    bare, double_quoted, single_quoted = word.groups()
    if double_quoted:
        return bare + _ESCAPE.sub(_unescaped, double_quoted)
    if single_quoted:
        return bare + single_quoted.replace(b"\\'", b"'")
    return bare


def _unescaped(escape: re.Match[bytes]) -> bytes:
    if escape["hex"]:
        return bytes([int(escape["hex"], 16)])
    character = escape["character"]
    return _ESCAPED.get(character, character)
