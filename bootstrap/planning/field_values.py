"""Parses and validates individual fields of a specification. Input values may be of any type."""

from __future__ import annotations

import ipaddress
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import TypeAlias

from valkey_bootstrap.errors import Problem

SettingValue: TypeAlias = str | int | float | bool

# The patterns are compiled on first use, since most commands need only the first one.
_NAME = r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?"
USER_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9_.@-]{0,63}"
_SETTING = r"[a-z][a-z0-9-]*(\.[a-z0-9_-]+)?"
"""The name of a server setting, or of a setting of a module: `search.reader-threads`."""
LABEL_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}"
HOST_PATTERN = r"[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?(\.[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*"
IMAGE_PATTERN = r"[A-Za-z0-9][A-Za-z0-9._:/@-]{0,254}"
_MEMORY = r"(?i)(?P<number>\d{1,12})(?P<unit>[kmg]?)b?"
_MEMORY_UNITS = {"": 1, "k": 1024, "m": 1024**2, "g": 1024**3}
MIN_MEMORY = 16 * 1024**2
"""The smallest memory limit of a container, in bytes: an empty server takes about 10 MiB."""


def is_cluster_name(text: str) -> bool:
    return matches_pattern(_NAME, text)


def memory_bytes(text: str) -> int:
    """Convert a size such as ``256m`` to bytes; units are powers of 1024. Raises `ValueError` if it is malformed."""
    match = re.fullmatch(_MEMORY, text.strip())
    if match is None:
        raise ValueError(f"{text!r} is not a valid memory size")
    return int(match["number"]) * _MEMORY_UNITS[match["unit"].lower()]


def is_memory_limit(text: str) -> bool:
    try:
        return memory_bytes(text) >= MIN_MEMORY
    except (ValueError, AttributeError):
        return False


def matches_pattern(pattern: str, value: object) -> bool:
    return isinstance(value, str) and re.fullmatch(pattern, value) is not None


def is_between(value: object, low: int, high: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and low <= value <= high


def choice_problems(name: str, value: object, choices: Sequence[str]) -> Iterator[Problem]:
    if value not in choices:
        yield Problem(name, f"{value!r} is not one of {', '.join(choices)}", f"use {' or '.join(choices)}")


def first_port_problems(name: str, port: object) -> Iterator[Problem]:
    if port not in (None, "auto") and (not isinstance(port, int) or isinstance(port, bool)):
        yield Problem(name, f"{port!r} is not a port", "use a number or auto")


def is_ipv4_address(value: object) -> bool:
    if not isinstance(value, str):
        return False
    try:
        ipaddress.IPv4Address(value)
    except ValueError:
        return False
    return True


def looks_like_ipv4(name: str) -> bool:
    """Return whether a host consists only of digits and dots, and would therefore be parsed as an IPv4 address."""
    return all(part.isdigit() for part in name.split("."))


def is_reachable_from_containers(name: str) -> bool:
    return name.lower() != "localhost" and (not looks_like_ipv4(name) or is_reachable_address(name))


def is_reachable_address(text: str) -> bool:
    if not is_ipv4_address(text):
        return False
    address = ipaddress.IPv4Address(text)
    return not (address.is_loopback or address.is_unspecified or address.is_multicast)


def zone_problems(zones: object) -> Iterator[Problem]:
    if not isinstance(zones, tuple):
        yield Problem("zones", f"{zones!r} is not a list of names", "use a tuple such as ('a', 'b')")
        return
    for zone in zones:
        if not matches_pattern(LABEL_PATTERN, zone):
            yield Problem("zones", f"{zone!r} is not a valid zone", "use letters, digits, dots, hyphens, underscores")
    if len(set(map(str, zones))) != len(zones):
        yield Problem("zones", "the same zone is listed twice", "list each zone once: nodes are assigned round-robin")


def module_problems(modules: object) -> Iterator[Problem]:
    if not isinstance(modules, tuple):
        yield Problem("modules", f"{modules!r} is not a list of modules", "use a tuple such as ('/path/to/module.so',)")
        return
    for module in modules:
        if not _has_absolute_path(module):
            hint = "use an absolute path, such as /opt/modules/module.so"
            yield Problem("modules", f"{module!r} does not start with an absolute module path", hint)


def _has_absolute_path(module: object) -> bool:
    if not isinstance(module, str) or _has_control_characters(module):
        return False
    try:
        args = shlex.split(module)
    except ValueError:
        return False
    return bool(args) and args[0].startswith("/")


def _has_control_characters(text: str) -> bool:
    return any(char < " " for char in text)


def format_settings(settings: Mapping[str, SettingValue]) -> dict[str, str]:
    """Convert numbers and booleans to the text that servers expect. Other types are left for `setting_problems`."""
    return {key: _format_setting(value) for key, value in settings.items()}


def _format_setting(value: SettingValue) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int | float):
        return str(value)
    return value


def setting_problems(name: str, settings: object, reserved: Mapping[str, str]) -> Iterator[Problem]:
    if not isinstance(settings, dict):
        yield Problem(
            name,
            f"{settings!r} is not a table of settings",
            'map names to values: { hz = 20 } in TOML, {"hz": 20} in Python',
        )
        return
    for key, value in settings.items():
        if not matches_pattern(_SETTING, key):
            yield Problem(name, f"{key!r} is not a valid setting name", "use KEY=VALUE, as in valkey.conf")
        elif key in reserved:
            yield Problem(name, f"{key} is reserved", f"omit the setting {key}: {reserved[key]}")
        elif not isinstance(value, str):
            yield Problem(
                name, f"the value of {key} is a {type(value).__name__}", "use a string, a number or a boolean"
            )
        elif _has_control_characters(value):
            yield Problem(name, f"the value of {key} must be a single line", "remove control characters")
