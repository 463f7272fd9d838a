"""Defines a set of node names that also acts as a count, because `Record.running` was a number in 6cdf782."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def _make_operator(name: str) -> Callable[[frozenset[str], object], Any]:
    """Return an operator for `NodeNames` that uses the count if the other operand is a number, and else the set."""

    def apply(names: frozenset[str], other: object) -> Any:
        if isinstance(other, int | float):
            number = float(len(names)) if isinstance(other, float) else len(names)
            return getattr(number, name)(other)
        if hasattr(frozenset, name):
            return getattr(frozenset, name)(names, other)
        if isinstance(other, NodeNames):
            return getattr(len(names), name)(len(other))
        return NotImplemented

    return apply


class NodeNames(frozenset[str]):
    """A set of node names that can also be used as their count, for compatibility of `Record.running`."""

    __eq__, __ne__ = _make_operator("__eq__"), _make_operator("__ne__")
    __lt__, __le__ = _make_operator("__lt__"), _make_operator("__le__")
    __gt__, __ge__ = _make_operator("__gt__"), _make_operator("__ge__")
    __add__, __radd__ = _make_operator("__add__"), _make_operator("__radd__")
    __sub__, __rsub__ = _make_operator("__sub__"), _make_operator("__rsub__")
    __mul__, __rmul__ = _make_operator("__mul__"), _make_operator("__rmul__")
    __truediv__, __rtruediv__ = _make_operator("__truediv__"), _make_operator("__rtruediv__")
    __floordiv__, __mod__ = _make_operator("__floordiv__"), _make_operator("__mod__")
    __hash__ = frozenset.__hash__

    def __index__(self) -> int:
        return len(self)

    def __format__(self, specification: str) -> str:
        return format(len(self), specification)

    def __str__(self) -> str:
        return str(len(self))
