"""Checks the types in a JSON document that was read from a file or a label."""

from __future__ import annotations

from typing import Any


def check_types(value: Any, types: Any, key: str = "the record") -> None:
    """Raise `TypeError` or `KeyError` unless a JSON value matches a schema.

    ========================  ====================================================
    ``{"name": str}``         an object with at least these keys
    ``{str: int}``            an object with any keys, whose values have this type
    ``[str]``                 a list of any length
    ``int``                   a non-negative integer
    ========================  ====================================================
    """
    if isinstance(types, dict):
        check_types(value, dict, key)
        wanted = dict.fromkeys(value, types[str]) if str in types else types
        for inner_key, inner_types in wanted.items():
            check_types(value[inner_key], inner_types, inner_key)
    elif isinstance(types, list):
        check_types(value, list, key)
        for item in value:
            check_types(item, types[0], key)
    elif not _has_type(value, types):
        raise TypeError(f"{key} cannot be {value!r}")


def _has_type(value: Any, wanted: Any) -> bool:
    if isinstance(value, bool):
        return wanted is bool
    if wanted is int:
        return isinstance(value, int) and value >= 0
    return isinstance(value, wanted)
