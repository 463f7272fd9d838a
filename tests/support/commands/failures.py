"""Helpers for tests of errors: check the error of a command, or break something while a command runs."""

from __future__ import annotations

import json
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands.real import Command
from tests.support.commands.rigs import Rig
from valkey_bootstrap.operations.lifecycle.rollback import ROLLBACK_SECONDS
from valkey_bootstrap.operations.observe.timeout_causes import EVIDENCE_SECONDS
from valkey_bootstrap.reconcile.config_overrides import RESTORE_SECONDS

CLEANUP_SECONDS = RESTORE_SECONDS + EVIDENCE_SECONDS + ROLLBACK_SECONDS
"""How long a command may run past its deadline to restore settings, diagnose the failure and roll back."""


LONG_TIMEOUT = ("--timeout", 3600)
"""A timeout that no test waits for. If the command exits, it has detected the failure itself."""


def assert_fails_cleanly(command: Command | Rig, code: int, *args: str | float | Path) -> str:
    """Run a command that must fail with this exit code, one error and a hint, and leave nothing. Return stderr."""
    stderr = command.fails(code, *args)
    assert sum(line.startswith("error: ") for line in stderr.splitlines()) == 1, stderr
    assert "\nhint: " in stderr, stderr
    command.assert_nothing_left()
    return stderr


@contextmanager
def listening(port: int) -> Iterator[None]:
    """Hold a port of 127.0.0.1 while the `with` block runs."""
    with socket.create_server(("127.0.0.1", port)):
        yield


@dataclass(frozen=True, slots=True)
class CommandOutcome:
    """A command's exit code, and its events after the trigger event."""

    code: int
    events: tuple[dict[str, Any], ...]

    def of(self, name: str) -> list[dict[str, Any]]:
        """The events with this name."""
        return [event for event in self.events if event["event"] == name]

    @property
    def messages(self) -> str:
        """Notes and warnings."""
        return "\n".join(event["message"] for event in (*self.of("note.made"), *self.of("warning.raised")))

    @property
    def error(self) -> dict[str, Any]:
        """The only error, which must be the last event."""
        (error,) = self.of("error")
        assert error is self.events[-1]
        assert error["exit_code"] == self.code
        assert error["hint"]
        return error


def run_with_trigger(
    rig: Rig, trigger: dict[str, Any], act: Callable[[], object], *args: str | float | Path
) -> CommandOutcome:
    """Run a command, and call `act` at the first event with these fields. The command is suspended meanwhile."""
    with rig.start(*args, "--progress", "json") as process:
        assert process.stderr is not None
        assert process.stdout is not None
        try:
            for line in process.stderr:
                event = json.loads(line)
                if trigger.items() <= event.items():
                    break
            else:
                pytest.fail(f"it ended before {trigger}")
            process.send_signal(signal.SIGSTOP)
            act()
            process.send_signal(signal.SIGCONT)
            # Lines that are not JSON, such as a traceback, raise an error here.
            rest = tuple(json.loads(line) for line in process.stderr)
            output, code = process.stdout.read(), process.wait(60)
        finally:
            process.kill()
    assert code == 0 or not output, output
    return CommandOutcome(code, rest)
