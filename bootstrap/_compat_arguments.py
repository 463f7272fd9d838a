"""Lets a function or a class accept arguments that it had in an earlier version."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

T = TypeVar("T")

Arguments = Mapping[str, Any]


def accepts_legacy_kwargs(*names: str, convert: Callable[[Arguments, Arguments], Arguments]) -> Callable[[T], T]:
    """Make a function or class accept legacy keyword arguments, and record their names in its `_old_arguments`.

    `convert` receives the legacy arguments and the remaining ones, and returns replacements for the legacy ones.
    """

    def wrap(function: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            old = {name: kwargs.pop(name) for name in names if name in kwargs}
            if old:
                kwargs.update(convert(old, kwargs))
            return function(*args, **kwargs)

        async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
            return await wrapper(*args, **kwargs)

        # A coroutine function must remain one: `unittest.mock` checks this to decide whether its mock is awaitable.
        if inspect.iscoroutinefunction(function):
            return functools.wraps(function)(async_wrapper)
        return functools.wraps(function)(wrapper)

    def decorate(target: Any) -> Any:
        if isinstance(target, type):
            target.__init__ = wrap(target.__init__)  # type: ignore[misc]
        else:
            target = wrap(target)
        target._old_arguments = names  # noqa: SLF001 - read by the compatibility tests
        return target

    return decorate
