"""Detects text in a command that `valkey-cli` reads as data, although its author probably meant something else.

Such a line is refused, since dropping the text would be a guess, too. Quoted text is always data. All functions are
pure.
"""

from __future__ import annotations

import re

from valkey_bootstrap.data.script_errors import ScriptProblem
from valkey_bootstrap.planning.comments import COMMENT_START
from valkey_bootstrap.planning.quoting import mask_quoted

_SORT_OPTION = rb"(?<=\sGET\s)#"
_HEXADECIMAL = rb"(?!add\s)(?:[\da-f]{3}|[\da-f]{6,}+)(?:\s|$)"
"""A color, or the hash of a password."""
_MARKED_WORD = rb"(?:#(?!%b)|//|--)[a-z\x80-\xff]++[:,]?" % _HEXADECIMAL
_UNSPACED_COMMENT = rb"(?P<set_off>(?<=\s\s)|(?<=\t))?%b(?(set_off)(?:\s|$)|\s++[a-z\x80-\xff])" % _MARKED_WORD
"""A word such as `#tags` is a hashtag or a flag, unless it is set off by more than a space or a plain word follows."""
_COMMENT = re.compile(
    rb"\s(?=[#/-])(?:(?!%b)%b|(?P<unspaced>%b))" % (_SORT_OPTION, COMMENT_START, _UNSPACED_COMMENT), re.IGNORECASE
)

_FINAL_SEMICOLON = re.compile(rb";(?:\s|$|#\s|[A-Z]{3,}+\s)")
"""A `;` that ends a word, or is followed by a comment or by the next command."""
_CURLY_QUOTE = re.compile("\\s(?:\xab|\u2018|\u2019|\u201a|\u201c|\u201d|\u201e)".encode())
_NO_BREAK_SPACE = re.compile("\xa0|\u2007|\u202f".encode())

# Every line is checked, so quick tests come first. `in` searches bytes much faster for an int than for a bytes object,
# and a regular expression is fastest if it starts with a fixed character.
_HASH, _SEMICOLON, _SLASH, _HYPHEN, _TAB = b"#;/-\t"
_MARKER_AFTER_SPACE = re.compile(rb" (?:--|/[/*])")


def check_ambiguous(number: int, text: bytes) -> ScriptProblem | None:
    """Return a problem if a stripped line that is not a comment has such text."""
    has_marker = (_HYPHEN in text or _SLASH in text) and (_TAB in text or _MARKER_AFTER_SPACE.search(text))
    if (has_marker or _HASH in text) and _has_comment(mask_quoted(text)):
        return _problem(number, "a comment after the command", "put the comment on its own line, starting with `#`")
    if _SEMICOLON in text and _FINAL_SEMICOLON.search(mask_quoted(text)):
        return _problem(number, "a `;`", "end a command with a newline, not a semicolon")
    if not text.isascii():
        unquoted = mask_quoted(text)
        if _CURLY_QUOTE.search(unquoted):
            return _problem(number, "curly quotes", "use \" or '")
        if _NO_BREAK_SPACE.search(unquoted):
            return _problem(number, "a no-break space", "use a plain space")
    return None


def _has_comment(unquoted: bytes) -> bool:
    match = _COMMENT.search(unquoted)
    if match and match["unspaced"] and len(unquoted[: match.start()].split()) == 1:
        # It is the key or the channel, as in `PUBLISH #general hello`.
        match = _COMMENT.search(unquoted, match.start("unspaced"))
    return match is not None


def _problem(number: int, cause: str, fix: str) -> ScriptProblem:
    return ScriptProblem(f"has {cause} on line {number}", f"{fix}; if it is data, quote it")
