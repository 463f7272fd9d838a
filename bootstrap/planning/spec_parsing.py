"""Builds a `ClusterSpec` from flags, environment variables or a TOML file."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from valkey_bootstrap.errors import Problem, SpecError
from valkey_bootstrap.planning.field_values import format_settings
from valkey_bootstrap.planning.spec import BOOLEAN_FIELDS, LIST_FIELDS, SPEC_FLAGS, ClusterSpec


def parse_spec(raw: Mapping[str, object]) -> ClusterSpec:
    """Return the specification for values from flags, the environment or TOML. Numbers may be passed as strings."""
    unknown = [Problem(name, "no such field", _unknown_field_hint(name)) for name in raw if name not in SPEC_FLAGS]
    values = {name: _parse_field(name, value) for name, value in raw.items() if name in SPEC_FLAGS}
    spec = ClusterSpec(**values)
    problems = (*unknown, *spec.problems())
    if problems:
        raise SpecError(problems)
    return spec


_NUMBER_FIELDS = ("nodes", "replicas", "min_primaries", "base_port", "sentinels", "quorum", "sentinel_port")


def _parse_field(name: str, value: object) -> Any:
    """Convert a value to its field's type. If that fails, return it unchanged for `problems` to report."""
    if name in ("settings", "sentinel_settings") and isinstance(value, Mapping):
        return {str(key): str(item) for key, item in format_settings(value).items()}
    if not isinstance(value, str):
        return value
    if name in _NUMBER_FIELDS and re.fullmatch(r"\s*-?\d+\s*", value):
        return int(value)
    if name in BOOLEAN_FIELDS:
        return _BOOLEAN_VALUES.get(value.lower(), value)
    if name in LIST_FIELDS:
        return _split_at_commas(value)
    return value


def _split_at_commas(text: str) -> tuple[str, ...]:
    if not text:
        return ()
    return tuple(part.strip() for part in text.split(","))


def _unknown_field_hint(name: str) -> str:
    from difflib import get_close_matches

    similar = get_close_matches(name, SPEC_FLAGS, n=1)
    if similar:
        return f"did you mean {similar[0]}?"
    return f"fields: {', '.join(sorted(SPEC_FLAGS))}"


_BOOLEAN_VALUES = {
    "yes": True,
    "true": True,
    "1": True,
    "on": True,
    "no": False,
    "false": False,
    "0": False,
    "off": False,
}
