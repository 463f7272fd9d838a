"""Describes what a version of this package offers to programs, scripts and test suites: its surface.

A surface maps subjects, such as a function or a command, to words, such as an argument with its default. `add` stores
the surface of a released version, and `test_surface.py` compares today's with it. So these modules also run with the
Python of a released version's environment, and import nothing else of the tests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

from . import codes, flags, names, plugin, results, values
from .words import Item

PARTS: dict[str, Callable[[Path], Iterator[Item]]] = {
    "names": lambda _: names.describe(),
    "flags": lambda _: flags.describe(),
    "plugin": lambda _: plugin.describe(),
    "codes": codes.describe,
    "values": lambda _: values.describe(),
    "results": lambda _: results.describe_processes(),
    "containers": lambda _: results.describe_containers(),
}
"""Part of a surface -> the function that describes it. It gets the checkout of the version."""
