"""Guards text that leaves this package: it hides secrets, and escapes control characters.

Every error, event and finding passes `guarded`, and every result `guarded_result`. So other modules may quote what
users and servers have said. Secrets are recognised by their place, such as the login in a URL. Searching for the known
passwords instead would garble every message of a cluster whose password is its name, and so reveal that password.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import pairwise

HIDDEN = "***"

_CONTROLS = r"[^\S\r\n\t ]|[\x00-\x08\x0e-\x1f\x7f-\x9f\udc80-\udcff]"
_SURROGATE_OFFSET = 0xDC00
"""``surrogateescape`` decodes a byte that is not UTF-8 as the character with this code plus the byte's value."""

_TELLING_END = r"(?<![a-z])(?:requirepass|masterauth|primaryauth|pass|passwd|password|passphrase|secret|token)"
"""How the name of a setting or a flag ends if its value is a secret."""
_NO_STAND_IN = r"(?!<secret-|\*\*\*|\"\$)"
"""Leaves out a value that only stands for a secret: see `SecretValues`, `HIDDEN`, and variables of the shell."""

_AFTER_SCHEME = r"(?:(?<=\w://)|(?<=\w:/))"
"""A URL that was taken for a path has lost a slash."""
_NO_PORT = r"(?!\d+(?:[/\s`'\",;)]|$))"
_WITH_PASSWORD = rf"[^\s/@:]*:(?:{_NO_PORT}[^\n@]{{0,200}}|[^\s@]{{0,200}})"
URL_LOGIN = rf"{_AFTER_SCHEME}(?!<secret-)(?:{_WITH_PASSWORD}|[^\s/@]+)(?:@\S*)?(?=@)"
"""The login in a URL, up to the last ``@``. People do not escape their passwords."""

_SECRETS = (
    # Each pattern has the text before a secret as its group, and ends with the secret.
    # A login before a host. This is neither HOST:PORT@MACHINE, nor IMAGE:TAG@DIGEST, nor an ACL rule.
    r"(\w:)(?!\d+@|/)[^\s:@]{1,200}(?<![-+])(?=@(?!sha256:)\w)",
    r"(\w:)\d+(?=@[\w.-]+:\d{1,5}\b)",
    # A setting with its value in quotation marks: as a shell, Python or a server's log writes that.
    rf"('[\w.-]*?{_TELLING_END}[= ]){_NO_STAND_IN}(?:'\"'\"'|\\'|[^'\n])+",
    rf"(\"[\w.-]*?{_TELLING_END}=){_NO_STAND_IN}(?:\\\"|[^\"\n])+",
    rf"({_TELLING_END}=){_NO_STAND_IN}[^\s`]+",
    # A rule that a server refuses is a password, unless it begins as a permission does.
    r"(ACL SETUSER modifier ')(?![-+~&%(])[^\n]*(?=': )",
)


def guarded(text: str) -> str:
    """Return a message without secrets, and so that it cannot control a terminal."""
    return guarded_result(without_secrets(text))


def guarded_result(text: str) -> str:
    """Guard a line of a result. It may be code or an ACL rule, in which ``password=`` is followed by no secret."""
    # A carriage return by itself would let a text overwrite the beginning of its line.
    return re.sub(r"\r(?!\n)", r"\\r", harmless(without_logins(text)))


def without_logins(text: str) -> str:
    return re.sub(URL_LOGIN, HIDDEN, text) if "@" in text else text


def without_secrets(text: str) -> str:
    if not any(mark in text for mark in "@='"):
        return text
    text = without_logins(text)
    for pattern in _SECRETS:
        text = re.sub(pattern, rf"\1{HIDDEN}", text)
    return text


def is_secret_name(name: str) -> bool:
    """Return whether the value of a setting or a flag is a secret, such as that of ``tls-key-file-pass``."""
    return re.search(f"{_TELLING_END}$", name.lower()) is not None


def shown_command(words: Sequence[str]) -> list[str]:
    """Return the words of a server command without its passwords."""
    match [word.upper() for word in words[:2]]:
        case ["AUTH", *_]:
            return [words[0], *(HIDDEN for _ in words[1:])]
        case ["ACL", "SETUSER"]:
            return [*words[:3], *map(_shown_rule, words[3:])]
        case ["CONFIG", "SET"] | ["SENTINEL", "SET" | "CONFIG"]:
            return [HIDDEN if is_secret_name(before) else word for before, word in pairwise(["", *words])]
        case ["HELLO", *_]:
            return _hidden_after(words, {"AUTH": 2})
        case ["MIGRATE", *_]:
            return _hidden_after(words, {"AUTH": 1, "AUTH2": 2})
        case _:
            return list(words)


def _shown_rule(rule: str) -> str:
    if rule.startswith((">", "<", "#", "!")):
        return rule[0] + HIDDEN
    return rule


def _hidden_after(words: Sequence[str], distances: dict[str, int]) -> list[str]:
    """Hide the password that comes so many words after one of these options."""
    places = {at + distances[word.upper()] for at, word in enumerate(words) if word.upper() in distances}
    return [HIDDEN if at in places else word for at, word in enumerate(words)]


def shown_command_line(words: Sequence[str]) -> list[str]:
    """Return the words of a command line without the passwords of flags, and of a server command at its end."""
    shown = list(words)
    # The command may begin at any word. A cluster before it may have the name of a command, such as "sentinel".
    for at in range(len(words)):
        shown[at:] = shown_command(words[at:])
        if shown != list(words):
            break
    return [HIDDEN if _takes_secret(before) else _shown_setting(word) for before, word in pairwise(["", *shown])]


def _shown_setting(word: str) -> str:
    name, equals, _ = word.partition("=")
    if equals and is_secret_name(name):
        return f"{name}={HIDDEN}"
    # A module is one word with all its arguments. A secret among them may be quoted, so the rest is hidden, too.
    return re.sub(rf"(?is)(\s\S*?{_TELLING_END}[=\s]).+", rf"\1{HIDDEN}", without_logins(word))


def _takes_secret(word: str) -> bool:
    return word == "-a" or (word.startswith("--") and is_secret_name(word) and word != "--generate-password")


def harmless(text: str) -> str:
    """Return untrusted text with its control characters escaped, so that it cannot control a terminal.

    Bytes that are not UTF-8, which Python decodes as surrogates (``surrogateescape``), are escaped, too.
    """
    if text.isprintable():
        return text
    return re.sub(_CONTROLS, _escaped, text)


def _escaped(match: re.Match[str]) -> str:
    code = ord(match[0])
    if code >= _SURROGATE_OFFSET:
        return f"\\x{code - _SURROGATE_OFFSET:02x}"
    return repr(match[0]).strip("'")
