"""Recognizes what an author meant as a comment in a command, configuration or password file.

All of them would read it as data, since only a line that starts with `#` can be a comment. All functions are pure.
"""

from __future__ import annotations

import re

MARKERS = (b"#", b"//", b";", b"--", b"/*")
_ALSO_DATA = (b"--", b"/*")
"""These also start a flag and a path pattern."""

COMMENT_START = rb"(?:(?:#++|///?|--|;)(?:\s|$)|/\*(?:\*?\s|[^/]++(?<=\*)/(?:\s|$)))"
"""Matches a marker that is a word of its own. `/*` needs a space or a `*/` after it."""


def has_comment(text: bytes) -> bool:
    """Return whether a word of the text is a marker. Quoted parts must be masked."""
    return re.search(rb"(?:^|\s)%b" % COMMENT_START, text) is not None


def may_start_comment(word: bytes) -> bool:
    """Return whether a word starts with a marker, as in `#note`. Its position decides whether it is a comment."""
    return word.startswith(MARKERS) and not word.startswith(_ALSO_DATA)
