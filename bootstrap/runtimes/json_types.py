"""Checks the types in a JSON document that was read from a file or a label."""

from __future__ import annotations

from typing import Any


def check_types(value: Any, schema: Any, key: str = "the record") -> None:
    """Raise `TypeError` or `KeyError` unless a JSON value matches a schema.

    ========================  ====================================================
    ``{"name": str}``         an object with at least these keys
    ``{str: int}``            an object with any keys, whose values have this type
    ``[str]``                 a list of any length
    ``int``                   a non-negative integer
    ========================  ====================================================
    """
    if isinstance(schema, dict):
        check_types(value, dict, key)
        fields = dict.fromkeys(value, schema[str]) if str in schema else schema
        for inner_key, inner_schema in fields.items():
            check_types(value[inner_key], inner_schema, inner_key)
    elif isinstance(schema, list):
        check_types(value, list, key)
        for item in value:
            check_types(item, schema[0], key)
    elif not _has_type(value, schema):
        raise TypeError(f"{key} cannot be {value!r}")


def _has_type(value: Any, expected: Any) -> bool:
    if isinstance(value, bool):
        return expected in (bool, object)
    if expected is int:
        return isinstance(value, int) and value >= 0
    return isinstance(value, expected)
