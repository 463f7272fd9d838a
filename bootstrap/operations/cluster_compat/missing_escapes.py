"""Repairs the lines of `MONITOR` from servers that escape neither quotes nor backslashes; see `escapes_quotes`.

Such a line is ambiguous: an argument that contains ``" "`` looks like two. That is harmless after the last key, and can
be undone in the source of a script. Between the keys of a command such as `MSET`, a piece of a value looks like a key.
"""

from __future__ import annotations

import re

_SEPARATOR = b'" "'
_NEEDS_ESCAPE = re.compile(rb'"|\\(?![nrtab]|x[0-9a-f]{2})')


def add_escapes(line: bytes) -> bytes:
    """Return the line as other servers would write it."""
    head, start, text = line.partition(b'] "')
    args = text[:-1].split(_SEPARATOR)
    source = _find_source(args)
    if source:
        args[source] = [_SEPARATOR.join(args[source])]
    return head + start + _SEPARATOR.join(_NEEDS_ESCAPE.sub(rb"\\\g<0>", arg) for arg in args) + b'"'


def _find_source(args: list[bytes]) -> slice | None:
    """Return which of the arguments are the pieces of one script."""
    if args[0].upper() in (b"EVAL", b"EVAL_RO"):
        key_count_at = next((position for position in range(2, len(args)) if args[position].isdigit()), None)
        return slice(1, key_count_at)
    if b" ".join(args[:2]).upper() in (b"SCRIPT LOAD", b"FUNCTION LOAD"):
        return slice(2, None)
    return None
