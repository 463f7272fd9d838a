"""Describes what a version of this package offers to programs, scripts and test suites: its surface.

A surface maps subjects, such as a function or a command, to words, such as an argument with its default. `add` stores
what a release adds to the surface, and `test_surface.py` compares today's with it. So these modules also run with the
Python of a released version's environment, and import nothing else of the tests.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

from . import (
    action,
    arguments,
    codes,
    connections,
    flags,
    modes,
    names,
    plans,
    plugin,
    project,
    results,
    reuse,
    run_reuse,
    selection,
    values,
)
from .words import Item

PARTS: dict[str, Callable[[Path], Iterator[Item]]] = {
    "names": lambda _: names.describe(),
    "flags": lambda _: flags.describe(),
    "plugin": lambda _: plugin.describe(),
    "action": action.describe,
    "codes": codes.describe,
    "values": lambda _: values.describe(),
    "arguments": lambda _: arguments.describe(),
    "results": lambda _: results.describe_processes(),
    "containers": lambda _: results.describe_containers(),
    "standalone": lambda _: modes.describe("standalone"),
    "sentinel": lambda _: modes.describe("sentinel"),
    "connections": lambda _: connections.describe(),
    "project": lambda _: project.describe(),
    "selection": lambda _: selection.describe(),
    "plans": lambda _: plans.describe(),
    "reuse": lambda _: reuse.describe(),
    "run-reuse": lambda _: run_reuse.describe(),
}
"""Part of a surface -> the function that describes it. It gets the checkout of the version."""
