"""The exception hierarchy of this package.

::

    BootstrapError                exit 1   an unexpected error
    ├── UsageError                     2   the request is invalid
    │   └── SpecError                  2   a ClusterSpec has one or more problems, all listed
    ├── RuntimeUnavailable             3   no container engine, image, server binary or state directory
    ├── Conflict                       4   a conflict with an existing cluster, a port in use or another command
    │   └── Taken                      4   another process took a port or subnet that the plan had chosen
    │       └── PortTaken              4   a port that the cluster needs is in use
    ├── NodeFailed                     5   a server died, rejected a command or was unreachable
    └── NotConverged (TimeoutError)    6   the cluster did not converge before the deadline

Each error has a human-readable ``message``, a stable machine-readable ``code``, a ``hint`` that suggests what to do
next, and ``nodes``, which maps each node to what was observed on it. These strings contain no secrets or control
characters; see `redact`. The CLI exits with the error's exit code.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from valkey_bootstrap.python_hints import flags_to_arguments
from valkey_bootstrap.redaction import redact


def log_hint(node: str) -> str:
    """Return a hint to read a node's log. External servers are recognised by having an address as their name."""
    if ":" in node:
        return f"see the log of {node}"
    return f"see its log: `valkey-bootstrap logs {node}`"


class BootstrapError(Exception):
    """The base class of all errors. It describes what happened, on which nodes, and what to do about it.

    Args:
        message: one line, without a full stop.
        code: a stable identifier in kebab case; each class has a default.
        hint: what to do next. When it is read, flags are translated to Python arguments.
        nodes: node name -> what was observed on it. This may span several lines, such as the tail of a log.
    """

    exit_code: ClassVar[int] = 1
    default_code: ClassVar[str] = "unexpected"

    _cli_hint = ""
    _hint_note = ""

    def __init__(self, message: str, *, code: str = "", hint: str = "", nodes: Mapping[str, str] | None = None) -> None:
        self.message = redact(message)
        super().__init__(self.message)
        self.code = code or self.default_code
        self.cli_hint = hint
        self.nodes = {redact(node): redact(text) for node, text in (nodes or {}).items()}

    @property
    def hint(self) -> str:
        """What to do next. It names Python arguments, such as ``wait=False``. Tracebacks show it as a note."""
        return flags_to_arguments(self.cli_hint)

    @hint.setter
    def hint(self, hint: str) -> None:
        self.cli_hint = hint

    @property
    def cli_hint(self) -> str:
        """The hint as commands print it: with flags, such as ``--no-wait``."""
        return self._cli_hint

    @cli_hint.setter
    def cli_hint(self, hint: str) -> None:
        self._cli_hint = redact(hint)
        if self._hint_note:
            self.__notes__ = [note for note in self.__notes__ if note != self._hint_note]
        if hint:
            self._hint_note = f"hint: {self.hint}"
            self.add_note(self._hint_note)

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, unpickling calls the constructor with `args`, but subclasses have other parameters.
        return type(self).__new__, (type(self),), {**self.__dict__, "args": self.args}

    def as_dict(self) -> dict[str, object]:
        """Return the JSON that commands print: ``code, message, hint, exit_code, nodes``."""
        return {
            "code": self.code,
            "message": self.message,
            "hint": self.cli_hint,
            "exit_code": self.exit_code,
            "nodes": self.nodes,
        }


class UsageError(BootstrapError):
    """The request is invalid as specified."""

    exit_code = 2
    default_code = "usage"


@dataclass(frozen=True, slots=True)
class Problem:
    """A validation error in a specification: the field, what is wrong with it, and how to fix it.

    If the value is from a file, `location` names that file, and the field as it is spelled there.
    """

    field: str
    message: str
    hint: str = ""
    location: str = dataclasses.field(default="", repr=False, compare=False)
    # The other field, if two need different runtimes.
    conflicts_with: str = dataclasses.field(default="", repr=False, compare=False, kw_only=True)

    def __post_init__(self) -> None:
        object.__setattr__(self, "message", redact(self.message))
        object.__setattr__(self, "hint", redact(self.hint))

    def __str__(self) -> str:
        return f"{self.location or self.field}: {self.message}"


class SpecError(UsageError):
    """The specification is invalid. ``problems`` lists every problem, not just the first."""

    default_code = "invalid-spec"

    def __init__(self, problems: Iterable[Problem]) -> None:
        self.problems = tuple(problems)
        hints = [problem.hint for problem in self.problems if problem.hint]
        super().__init__("; ".join(map(str, self.problems)), hint="; ".join(dict.fromkeys(hints)))


class RuntimeUnavailable(BootstrapError):
    """Servers cannot be started in this environment: there is no container engine, server binary or state directory."""

    exit_code = 3
    default_code = "runtime-unavailable"


class Conflict(BootstrapError):
    """The request conflicts with existing state, such as a cluster with this name, a port in use or another command."""

    exit_code = 4
    default_code = "conflict"


class Taken(Conflict):
    """Another process took a port or subnet that the plan had chosen. A new plan may choose a free one."""

    default_code = "taken"


class PortTaken(Taken):
    """A port that the cluster needs is in use. ``ports`` maps each such port to what is using it.

    The default hint is to free the ports, which suits an existing cluster, since its ports are fixed.
    """

    default_code = "port-taken"

    def __init__(self, message: str, *, ports: Mapping[int, str], hint: str = "") -> None:
        pronoun = "it" if len(ports) == 1 else "them"
        default_hint = f"free {pronoun} and run the same command again"
        super().__init__(message, hint=hint or default_hint)
        self.ports = dict(ports)


class NodeFailed(BootstrapError):
    """A server died, rejected a command or was unreachable."""

    exit_code = 5
    default_code = "node-failed"


class NotConverged(BootstrapError, TimeoutError):
    """The cluster did not converge before the deadline. ``nodes`` describes what was still missing on each node."""

    exit_code = 6
    default_code = "not-converged"
