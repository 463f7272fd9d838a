"""The plugin for pytest: its fixtures with their scopes, its flags and its settings."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.metadata import entry_points
from typing import Any

from .words import Item, literal


class _Parser:
    """Notes the options that the plugin adds."""

    def __init__(self) -> None:
        self.found: list[Item] = []

    def getgroup(self, *_: str) -> _Parser:
        return self

    def addoption(self, *flags: str, action: str = "store", **_: Any) -> None:
        self.found += [("flags", f"{flag}=" if action == "store" else flag) for flag in flags]

    def addini(self, name: str, *_: str, default: object = None, **_more: Any) -> None:
        self.found += [("settings", name), ("settings", f"{name}={literal(default)}")]


def describe() -> Iterator[Item]:
    (plugin,) = (each.load() for each in entry_points(group="pytest11") if each.name == "valkey_bootstrap")
    parser = _Parser()
    plugin.pytest_addoption(parser)
    yield from parser.found
    for name, value in vars(plugin).items():
        if type(value).__name__ == "FixtureFunctionDefinition" and not name.startswith("_"):
            yield "fixtures", f"{name}:{value._fixture_function_marker.scope}"
