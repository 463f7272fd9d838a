"""A build hook of hatchling: installs the directory `bootstrap` as the package `valkey_bootstrap`."""
# ruff: noqa: INP001 - hatchling loads this file by its path

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class PackageHook(BuildHookInterface):  # type: ignore[type-arg]  # its type parameters differ between versions
    """Copies the package into a wheel without the symlink, which Git for Windows checks out as a text file.

    No static option does this: `sources` would also rename the two files of the short name `bootstrap`, and
    `force-include` would also copy the package in an editable install.
    """

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":
            build_data["force_include"]["bootstrap"] = "valkey_bootstrap"
        elif not Path(self.root, "valkey_bootstrap").is_dir():
            # The plugin could not be imported, which would break every pytest run in that environment.
            sys.exit(
                "error: an editable install needs the symlink valkey_bootstrap -> bootstrap, which is missing here\n\n"
                "hint: install without --editable, or clone with `git clone -c core.symlinks=true`"
            )
