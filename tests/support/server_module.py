"""A server module whose only command does nothing."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.support.paths import PROJECT
from tests.support.prerequisites import require_binary


def build_module(directory: Path) -> Path:
    """Build `tiny_module.c` with this machine's compiler."""
    compiler = require_binary("cc", "servers")
    module, source = directory / "tiny.so", PROJECT / "tests" / "integration" / "tiny_module.c"
    subprocess.run([compiler, "-shared", "-fPIC", "-nostdlib", "-o", module, source], check=True, timeout=60)
    return module
