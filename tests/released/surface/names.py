"""The public names of Python: functions with their parameters and defaults, classes with their bases and members."""

from __future__ import annotations

import inspect
import pickle
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any, get_type_hints

from .words import DEMAND, PACKAGE, Item, literal, succeeds

MODULES = {"": PACKAGE, "blocking.": f"{PACKAGE}.blocking", "testing.": f"{PACKAGE}.testing"}
"""How the names of a public module begin in a surface -> the module."""

INHERITED = {*dir(TimeoutError), *dir(dict)}
"""Members that public classes have from Python's own."""

ABILITIES = {
    "pickle": lambda function: pickle.loads(pickle.dumps(function)) == function,
    "hints": lambda function: isinstance(get_type_hints(function), dict),
}
"""What Python can do with a function or a class: send it to another process, and evaluate its annotations."""


def describe() -> Iterator[Item]:
    for prefix, module_name in MODULES.items():
        if find_spec(module_name) is None:
            continue  # f1dcc97 has no `testing`
        module = import_module(module_name)
        for name in public_names(module):
            yield from _describe(getattr(module, name), prefix + name)
    for name in getattr(kept_forms(), "OLD_NAMES", ()):
        yield from _describe(getattr(import_module(PACKAGE), name), name)


def kept_forms() -> ModuleType | None:
    """Return the module that keeps the forms of earlier versions. The first versions have none."""
    for name in (f"{PACKAGE}._compat", f"{PACKAGE}.released"):  # the second one until a099fa3
        if find_spec(name):
            return import_module(name)
    return None


def public_names(module: ModuleType) -> list[str]:
    if hasattr(module, "__all__"):
        return module.__all__
    found = inspect.getmembers(module, lambda each: inspect.isfunction(each) or inspect.isclass(each))
    return [name for name, each in found if each.__module__ == module.__name__ and not name.startswith("_")]


def _describe(thing: Any, name: str) -> Iterator[Item]:
    yield name, ""
    yield from _describe_call(thing, name)
    if inspect.isclass(thing):
        yield from _describe_class(thing, name)


def _describe_class(cls: type, name: str) -> Iterator[Item]:
    package = import_module(PACKAGE)
    for base in cls.__mro__[1:-1]:
        if base.__module__ == "builtins" or base.__name__ in package.__all__:
            yield name, f"is:{base.__name__}"
    for member in {*dir(cls), *getattr(cls, "__annotations__", ())} - INHERITED:
        if member.startswith("_"):
            continue
        yield name, f".{member}"
        value = inspect.getattr_static(cls, member, None)
        if isinstance(value, int | str):
            yield name, f".{member}={literal(value)}"
        if inspect.isroutine(value) and callable(getattr(cls, member)):
            yield from _describe_call(getattr(cls, member), f"{name}.{member}")


def _describe_call(function: Any, name: str) -> Iterator[Item]:
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):  # it is no function, or has no signature
        return
    subject = f"{name}()"
    # `unittest.mock` decides by this whether a replacement can be awaited.
    yield subject, "coroutine" if inspect.iscoroutinefunction(function) else "plain"
    yield from ((subject, name) for name, ability in ABILITIES.items() if succeeds(ability, function))
    for old in getattr(function, "_old_arguments", ()):
        yield subject, f"{old}="
    parameters = [each for each in signature.parameters.values() if each.name != "self"]
    for place, parameter in enumerate(parameters, 1):
        yield from ((subject, word) for word in _parameter_words(parameter, place))


def _parameter_words(parameter: inspect.Parameter, place: int) -> Iterator[str]:
    name, kind = parameter.name, parameter.kind
    if kind is parameter.VAR_POSITIONAL:
        yield f"{place}:*"
        return
    if kind is parameter.VAR_KEYWORD:
        yield "**"
        return
    if kind is not parameter.KEYWORD_ONLY:
        yield f"{place}:{name}"
    if kind is not parameter.POSITIONAL_ONLY:
        yield f"{name}="
    if parameter.default is parameter.empty:
        yield DEMAND + name
    elif isinstance(parameter.default, bool | int | float | str | tuple | None):
        yield f"{name}={literal(parameter.default)}"
