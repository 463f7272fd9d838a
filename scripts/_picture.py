"""Runs the main command, and draws its output as docs/assets/terminal.svg. Called by scripts/picture.

The servers are local processes, so that the picture needs no engine. They are deleted afterwards.
"""
# ruff: noqa: INP001 - a standalone script

from __future__ import annotations

import io
import os
import re
import subprocess
import sysconfig
import tempfile

from rich.console import Console
from rich.text import Text

COMMAND = "valkey-bootstrap --nodes 5 --replicas 1"
TIMING = re.compile(r" *\(?\d+\.\ds\)?")
"""Timings are omitted: they are those of a single run, and the README has the benchmarked figure."""


def run(command: str, home: str) -> str:
    """Return what a command prints, with its colours. Clusters in the user's own home directory are left alone."""
    settings = {"VALKEY_BOOTSTRAP_RUNTIME": "process", "FORCE_COLOR": "1", "PYTHONIOENCODING": "utf-8"}
    # As after the README's installation, there is only the bundled server, and no valkey-cli.
    path = sysconfig.get_path("scripts")
    environment = {**os.environ, **settings, "PATH": path, "HOME": home, "XDG_STATE_HOME": home}
    result = subprocess.run(
        command.split(), env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, encoding="utf-8", check=True
    )
    return result.stdout


def main() -> None:
    """Draw the picture."""
    with tempfile.TemporaryDirectory() as home:
        try:
            output = run(COMMAND, home)
        finally:
            run("valkey-bootstrap delete valkey", home)
    text = Text.from_ansi(f"$ {COMMAND}\n{TIMING.sub('', output).rstrip()}")
    console = Console(record=True, file=io.StringIO(), width=max(line.cell_len for line in text.split()))
    console.print(text)
    console.save_svg("docs/assets/terminal.svg", title="valkey-bootstrap", unique_id="terminal")


if __name__ == "__main__":
    main()
