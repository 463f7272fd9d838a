"""Translates the directives of a ``sentinel.conf`` into the flags that replace them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from valkey_bootstrap.planning.modes import GLOBAL_SENTINEL_SETTINGS, PER_PRIMARY_SETTINGS


def equivalent_flags(directives: Iterable[Sequence[str]]) -> list[str]:
    """Return the flags for the first primary that the file monitors. They contain no password."""
    flags = ["--mode", "sentinel"]
    primary = None
    has_password = False
    for directive in directives:
        match directive:
            case ["port", port] if port != "0":
                flags += ["--sentinel-port", port]
            case ["requirepass", _, *_]:
                flags.append("--sentinel-auth")
                has_password = True
            case ["sentinel", "monitor", name, _, port, quorum] if primary is None:
                primary = name
                flags += ["--primary-name", name, "--base-port", port, "--quorum", quorum]
            case ["sentinel", "auth-pass", name, *_] if name == primary:
                has_password = True
            case ["sentinel", "auth-user", name, user] if name == primary:
                flags += ["--user", user]
            case ["sentinel", key, name, value] if key in PER_PRIMARY_SETTINGS and name == primary:
                flags += ["--sentinel-set", f"{key}={value}"]
            case ["sentinel", key, value] if key in GLOBAL_SENTINEL_SETTINGS:
                flags += ["--sentinel-set", f"{key}={value}"]
            case _:
                pass
    if has_password:
        flags += ["--password-file", "FILE"]
    return flags
