"""Defines a set of node names that also acts as a count, because `Record.running` was a number in 6cdf782."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def _operator(name: str) -> Callable[[frozenset[str], object], Any]:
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

    __eq__, __ne__ = _operator("__eq__"), _operator("__ne__")
    __lt__, __le__ = _operator("__lt__"), _operator("__le__")
    __gt__, __ge__ = _operator("__gt__"), _operator("__ge__")
    __add__, __radd__ = _operator("__add__"), _operator("__radd__")
    __sub__, __rsub__ = _operator("__sub__"), _operator("__rsub__")
    __mul__, __rmul__ = _operator("__mul__"), _operator("__rmul__")
    __truediv__, __rtruediv__ = _operator("__truediv__"), _operator("__rtruediv__")
    __floordiv__, __mod__ = _operator("__floordiv__"), _operator("__mod__")
    __hash__ = frozenset.__hash__

    def __index__(self) -> int:
        return len(self)

    def __format__(self, specification: str) -> str:
        return format(len(self), specification)

    def __str__(self) -> str:
        return str(len(self))
