"""Reads the real time, even while an application's tests freeze it. Servers and their certificates use that time.

freezegun replaces the functions of the `time` module, and every reference to them, possibly before this module is
imported. A second instance of that module has its own functions, which it does not recognize.
"""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from importlib.machinery import BuiltinImporter, ModuleSpec
from importlib.util import module_from_spec

_time = module_from_spec(ModuleSpec("time", BuiltinImporter()))
BuiltinImporter.exec_module(_time)


def monotonic() -> float:
    """Return the real value of `time.monotonic`."""
    return _read_clock("monotonic")


def time() -> float:
    """Return the real value of `time.time`."""
    return _read_clock("time")


def now() -> datetime:
    """Return the real date and time, in UTC."""
    return datetime.fromtimestamp(time(), UTC)


def _read_clock(name: str) -> float:
    read = getattr(_time, name)
    # time-machine patches the C functions, which both instances share. Its versions differ in which ones.
    escape_hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    if escape_hatch is not None and escape_hatch.is_travelling():
        read = getattr(escape_hatch.time, name, read)
    return float(read())
