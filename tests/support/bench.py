"""Runs `scripts/bench`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path


def bench(*arguments: str | Path) -> str:
    """Run `scripts/bench`, and return its output."""
    line = [sys.executable, "-P", "-m", "scripts._bench", *map(str, arguments)]
    done = subprocess.run(line, capture_output=True, text=True, timeout=150, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout
