"""Runs commands of the installed version, and notes what a script gets from each."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path
from typing import Any

from . import flags
from .words import PACKAGE, Item, literal

COMPARED_BY_VALUE = {
    "format_version", "code", "exit_code", "health", "serving", "runtime", "created", "changed", "kind",
    "nodes[].role", "changes[].action", "findings[].cause", "findings[].level", "mode", "clusters[].mode",
    "primary_name", "dry_run",
}  # fmt: skip
"""The fields whose values scripts compare. Of the others, the type counts."""

BY_CHANCE = {"phases[].waited_for"}
"""The fields that are null if the servers are fast."""

UNSTABLE_VALUE = re.compile(r"(?m)(?<=^VALKEY_BOOTSTRAP_RUN=).*")
"""The manual promises only that `run` sets this environment variable."""


def run_command(argv: list[str], *, env: dict[str, str], timeout: float) -> subprocess.CompletedProcess[str]:
    """Run a command line to its end. Tests replace this by a faster way to start today's version."""
    return subprocess.run(argv, env=env, capture_output=True, text=True, timeout=timeout, check=False)


class Session:
    """Commands that share a folder, which is their working folder and has their state.

    A command line with a command or a flag that the version does not know is left out.
    """

    def __init__(self, folder: Path, **variables: str) -> None:
        self.folder = folder
        self.results: list[Item] = []
        self.events: list[Item] = []
        """The fields of the events of all commands together: which events one has, depends on the servers' speed."""
        self._commands = flags.commands()
        # The commands stand for those of a user, also if a test runs them.
        ignored = ("VALKEY_", "PYTEST_")
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
        own = {"VALKEY_BOOTSTRAP_STATE_ROOT": str(folder / "state"), "XDG_STATE_HOME": str(folder)}
        self._environment = inherited | own | variables

    def knows(self, line: str) -> bool:
        verb, *words = shlex.split(line.partition(" -- ")[0])
        if verb not in self._commands:
            return False
        known = {flag for option in self._commands[verb].params for flag in flags.spellings(option)}
        return all(word in known for word in words if word.startswith("--"))

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        with chdir(self.folder):
            return run_command([sys.executable, "-m", PACKAGE, *shlex.split(line)], env=self._environment, timeout=180)

    def run_module(self, module: str, line: str, *, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run a module in a new Python. That is slower than `run`, but takes input."""
        return subprocess.run(
            [sys.executable, "-m", module, *shlex.split(line)],
            cwd=self.folder, env=self._environment,
            input=stdin, capture_output=True, text=True, timeout=180, check=False,
        )  # fmt: skip

    def note_json(self, line: str, *, case: str = "") -> Any:
        """Note the exit code, the document, the error and the events of a command. Return the document.

        Args:
            case: what tells this call from the usual one of its command.
        """
        if not self.knows(line):
            return None
        verb, _, rest = line.partition(" ")
        done = self.run(f"{verb} --output json --progress json {rest}")
        subject = f"{verb}, {case}" if case else verb
        document = json.loads(done.stdout or "{}")
        self.note(subject, f"exit={done.returncode}", *_fields(document))
        for event in map(json.loads, done.stderr.splitlines()):
            if event["event"] == "error":
                self.note(subject, f"error={event['code']}")
            self.events += [(f"event {event['event']}", field) for field in _fields(event) if "=" not in field]
        return document

    def note_text(self, line: str, *, case: str) -> None:
        """Note the exit code of a command, and each line of its output that is not an inherited variable."""
        if not self.knows(line):
            return
        done = self.run(line)
        output = UNSTABLE_VALUE.sub("...", done.stdout).replace(str(self.folder), "FOLDER")
        lines = [each for each in output.splitlines() if each.partition("=")[0] not in self._environment]
        words = [each for each in lines if re.match(r"VALKEY_|[^=]*$", each)]
        self.note(f"{line.split(maxsplit=1)[0]}, {case}", f"exit={done.returncode}", *words)

    def note_output(self, line: str, *, case: str = "", stdin: str = "") -> None:
        """Note the exit code of a command, and its exact output."""
        done = self.run_module(PACKAGE, line, stdin=stdin) if stdin else self.run(line)
        subject = f"{line.split(maxsplit=1)[0]}, {case}" if case else line
        self.note_values(subject, exit=done.returncode, stdout=done.stdout)

    def note_values(self, subject: str, **values: object) -> None:
        for name, value in values.items():
            self.note(subject, f"{name}={literal(value)}".replace(str(self.folder), "FOLDER"))

    def note(self, subject: str, *words: str) -> None:
        self.results += [(subject, word) for word in words]


def _fields(value: Any, path: str = "") -> Iterator[str]:
    """Return the path of each value in a document, and its type or its value. Null has neither."""
    if path:
        yield path
    if isinstance(value, dict):
        for key, each in value.items():
            yield from _fields(each, f"{path}.{key}" if path else key)
    elif isinstance(value, list):
        for each in value:
            yield from _fields(each, f"{path}[]")
    elif value is not None and path not in BY_CHANCE:
        yield f"{path}:{'number' if type(value) in (int, float) else type(value).__name__}"
        if path in COMPARED_BY_VALUE:
            yield f"{path}={value}".replace(" ", "%20")
