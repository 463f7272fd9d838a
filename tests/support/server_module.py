"""A no-op server module."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.needs import program
from tests.support.paths import PROJECT


def build_module(folder: Path) -> Path:
    """Build `tiny_module.c` with this machine's compiler."""
    compiler = program("cc", "servers")
    made, source = folder / "tiny.so", PROJECT / "tests" / "integration" / "tiny_module.c"
    subprocess.run([compiler, "-shared", "-fPIC", "-nostdlib", "-o", made, source], check=True, timeout=60)
    return made
