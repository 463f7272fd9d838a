"""Compares server settings, which have several names and spellings, and decides what a request changes."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Mapping
from contextlib import suppress

from valkey_bootstrap.planning.spec import RESERVED_SETTINGS

FILE_SETTINGS = frozenset({"appendfilename", "appenddirname", "dbfilename"})
"""Settings that name the files with the keys. With other values, servers would start without them."""

_ALWAYS_WRITTEN = {"latency-tracking-info-percentiles": "50 99 99.9", "save": "3600 1 300 100 60 10000"}
"""Default values that `CONFIG REWRITE` writes, too."""

_OLD_WORDS = {"slave": "replica", "master": "primary", "ziplist": "listpack", "lua-time-limit": "busy-reply-threshold"}
_UNITS = {"b": 1, "k": 10**3, "m": 10**6, "g": 10**9, "kb": 2**10, "mb": 2**20, "gb": 2**30}


def usual_name(key: str) -> str:
    """Return the same text for all names of one setting."""
    for old, new in _OLD_WORDS.items():
        key = key.replace(old, new)
    return key


def with_changes(settings: Mapping[str, str], given: Mapping[str, str], unset: Collection[str] = ()) -> dict[str, str]:
    replaced = set(map(usual_name, (*given, *unset)))
    return {key: value for key, value in settings.items() if usual_name(key) not in replaced} | {**given}


def read_rewritten(content: bytes) -> dict[str, str]:
    """Return the settings in a file that `CONFIG REWRITE` wrote, without those that this tool decides, and secrets."""
    found: dict[str, list[str]] = {}
    for line in content.decode(errors="replace").splitlines():
        with suppress(ValueError):  # an empty line
            key, *words = shlex.split(line, comments=True)
            found.setdefault(key, []).extend(words)
    ignored = {*RESERVED_SETTINGS, "loadmodule", "databases"}
    return {key: " ".join(words) for key, words in found.items() if key not in ignored and "pass" not in key}


def deviations(present: Mapping[str, str], wanted: Mapping[str, str]) -> dict[str, str]:
    """Return the `present` values of a server that it would not have after a start with the `wanted` settings."""
    expected = {usual_name(key): value for key, value in {**_ALWAYS_WRITTEN, **wanted}.items()}
    found = {usual_name(key): (key, value) for key, value in present.items()}
    return {key: value for name, (key, value) in found.items() if not _same(name, value, expected.get(name))}


def _same(key: str, present: str, wanted: str | None) -> bool:
    if wanted is None:
        return False
    if key == "notify-keyspace-events":
        return set(present) == set(wanted)
    if key == "client-output-buffer-limit":
        # Servers list all classes of clients, and users often set one.
        return plain_value(wanted) in plain_value(present)
    return plain_value(wanted) == plain_value(present)


def plain_value(value: str) -> str:
    """Return a value in lower case, with sizes in bytes."""
    in_bytes = re.sub(r"\b(\d+)([kmg]b?|b)\b", lambda match: str(int(match[1]) * _UNITS[match[2]]), value.lower())
    return usual_name(" ".join(in_bytes.split()))


def set_command(cluster: str, settings: Mapping[str, str], unset: Collection[str] = ()) -> str:
    words = [f"{key}={value}" for key, value in settings.items()]
    words += [f"--unset={key}" for key in unset]
    return shlex.join(["valkey-bootstrap", "set", cluster, *words])
