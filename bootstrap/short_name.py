"""Makes each ``bootstrap.NAME`` the same module as ``valkey_bootstrap.NAME``.

A second copy of a module would have its own classes, so ``except bootstrap.errors.Conflict`` would catch nothing.
"""

from __future__ import annotations

import importlib
import importlib.util
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import ModuleType


class ShortNameImporter:
    """A finder and loader for `sys.meta_path`."""

    def find_spec(self, fullname: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        # `python -m bootstrap` needs a file of its own.
        if package != "bootstrap" or name in ("", "__main__"):
            return None
        if importlib.util.find_spec(f"valkey_{fullname}") is None:
            return None
        return importlib.util.spec_from_loader(fullname, self)  # type: ignore[arg-type]  # Loader is slow to import

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(f"valkey_{spec.name}")
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        # The import system has just overwritten the module's `__spec__`; restore the original.
        short_spec = module.__spec__
        module.__spec__ = short_spec.loader_state if short_spec is not None else None
