"""Sanitises text that leaves this package: masks secrets and escapes control characters.

Every error, event and finding passes through `redact`, and every result through `redact_result`, so other modules can
safely quote user input and server replies. Secrets are recognised by their position, such as the credentials in a URL.
Searching for the known passwords instead would garble every message about a cluster whose password equals its name, and
thereby reveal that password.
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
"""Matches the end of the name of a setting or flag whose value is a secret."""
_NO_STAND_IN = r"(?!<secret-|\*\*\*|\"\$)"
"""Excludes values that are only placeholders for a secret: see `SecretValues`, `REDACTED`, and shell variables."""

_AFTER_SCHEME = r"(?:(?<=\w://)|(?<=\w:/))"
"""Also matches after a single slash, since a URL that was mistaken for a path has lost one."""
_NO_PORT = r"(?!\d+(?:[/\s`'\",;)]|$))"
_WITH_PASSWORD = rf"[^\s/@:]*:(?:{_NO_PORT}[^\n@]{{0,200}}|[^\s@]{{0,200}})"
URL_LOGIN = rf"{_AFTER_SCHEME}(?!<secret-)(?:{_WITH_PASSWORD}|[^\s/@]+)(?:@\S*)?(?=@)"
"""Matches the credentials in a URL, up to the last ``@``, since users do not escape their passwords."""

_SECRETS = (
    # Each pattern captures the text before a secret, and ends with the secret.
    # Credentials before a host, but not HOST:PORT@MACHINE, IMAGE:TAG@DIGEST or an ACL rule.
    r"(\w:)(?!\d+@|/)[^\s:@]{1,200}(?<![-+])(?=@(?!sha256:)\w)",
    r"(\w:)\d+(?=@[\w.-]+:\d{1,5}\b)",
    # A quoted setting with its value, as written by a shell, Python or a server log.
    rf"('[\w.-]*?{_TELLING_END}[= ]){_NO_STAND_IN}(?:'\"'\"'|\\'|[^'\n])+",
    rf"(\"[\w.-]*?{_TELLING_END}=){_NO_STAND_IN}(?:\\\"|[^\"\n])+",
    rf"({_TELLING_END}=){_NO_STAND_IN}[^\s`]+",
    # An ACL rule that a server rejects is treated as a password, unless it starts like a permission.
    r"(ACL SETUSER modifier ')(?![-+~&%(])[^\n]*(?=': )",
)


def guarded(text: str) -> str:
    """Mask the secrets in a message, and escape its control characters."""
    return guarded_result(without_secrets(text))


def guarded_result(text: str) -> str:
    """Redact a line of a result, sparing ``password=``: in code or an ACL rule, what follows it is not a secret."""
    # A bare carriage return would let the text overwrite the start of its line.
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
    """Return a server command with its passwords masked."""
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
    """Mask the password that follows an option. `offsets` maps each option to the password's relative position."""
    places = {at + distances[word.upper()] for at, word in enumerate(words) if word.upper() in distances}
    return [HIDDEN if at in places else word for at, word in enumerate(words)]


def shown_command_line(words: Sequence[str]) -> list[str]:
    """Return a command line with the passwords masked, both in flags and in a trailing server command."""
    shown = list(words)
    # The command may start at any argument. A cluster name before it may look like a command, such as "sentinel".
    for at in range(len(words)):
        shown[at:] = shown_command(words[at:])
        if shown != list(words):
            break
    return [HIDDEN if _takes_secret(before) else _shown_setting(word) for before, word in pairwise(["", *shown])]


def _shown_setting(word: str) -> str:
    name, equals, _ = word.partition("=")
    if equals and is_secret_name(name):
        return f"{name}={HIDDEN}"
    # A module and its arguments form one string. A secret among them may be quoted, so mask the rest as well.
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
