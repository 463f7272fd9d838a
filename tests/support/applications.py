"""Runs Python code in a process of its own, for tests that patch or limit the interpreter."""

import os
import subprocess
import sys


def run_application(code, spec, **environment):
    """Run code that must succeed silently on stderr, and return its stdout. It gets `spec` as the variable `SPEC`."""
    done = subprocess.run(
        [sys.executable, "-c", f"SPEC = {spec!r}\n{code}"],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout
