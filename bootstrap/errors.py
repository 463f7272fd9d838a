"""All errors that this package raises on purpose.

::

    BootstrapError                exit 1   something this package did not foresee
    ├── UsageError                     2   the request cannot be carried out as it is worded
    │   └── SpecError                  2   a ClusterSpec with one or more problems, all listed
    ├── RuntimeUnavailable             3   no engine, no image, no server binary, no place for state
    ├── Conflict                       4   something that exists is in the way: a cluster, a port, another command
    │   └── Taken                      4   another program took a port or a subnet that the plan had chosen
    │       └── PortTaken              4   a port that the cluster needs is in use
    ├── NodeFailed                     5   a server died, refused a command or could not be reached
    └── NotConverged (TimeoutError)    6   the deadline passed before every node agreed

Each error has a ``message`` for people, a stable ``code`` for programs, a ``hint`` that says what to do next, and
``nodes``, which maps each node to what was seen there. The command line ends with the exit code of the error. These
texts have no secrets and no control characters: see `guarded`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from valkey_bootstrap.redaction import guarded


def see_log(node: str) -> str:
    """Return the hint to read a node's log. Servers that this tool did not start are named by their addresses."""
    if ":" in node:
        return f"see the log of {node}"
    return f"see its log: `valkey-bootstrap logs {node}`"


class BootstrapError(Exception):
    """The base class of all errors. It says what happened, on which nodes, and what to do about it.

    Args:
        message: one line, no full stop.
        code: a stable identifier in kebab case; each class has a default.
        hint: what to do next, if possible as a command or a flag.
        nodes: node name -> what was seen there. This may have several lines, such as the last ones of a log.
    """

    exit_code: ClassVar[int] = 1
    default_code: ClassVar[str] = "unexpected"

    def __init__(self, message: str, *, code: str = "", hint: str = "", nodes: Mapping[str, str] | None = None) -> None:
        self.message = guarded(message)
        super().__init__(self.message)
        self.code = code or self.default_code
        self.hint = guarded(hint)
        self.nodes = {guarded(node): guarded(text) for node, text in (nodes or {}).items()}

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, unpickling calls the constructor with `args`, but subclasses have other parameters.
        return type(self).__new__, (type(self),), {**self.__dict__, "args": self.args}

    def as_dict(self) -> dict[str, object]:
        """The JSON form: ``code, message, hint, exit_code, nodes``."""
        return {
            "code": self.code,
            "message": self.message,
            "hint": guarded(self.hint),  # it may have been replaced
            "exit_code": self.exit_code,
            "nodes": self.nodes,
        }


class UsageError(BootstrapError):
    """The request cannot be carried out as it is worded."""

    exit_code = 2
    default_code = "usage"


@dataclass(frozen=True, slots=True)
class Problem:
    """One thing wrong with a specification: the field, what is wrong with it, and what would work."""

    field: str
    message: str
    hint: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "message", guarded(self.message))
        object.__setattr__(self, "hint", guarded(self.hint))

    def __str__(self) -> str:
        return f"{self.field}: {self.message}"


class SpecError(UsageError):
    """The specification has problems. ``problems`` lists all of them, not only the first."""

    default_code = "invalid-spec"

    def __init__(self, problems: Iterable[Problem]) -> None:
        self.problems = tuple(problems)
        hints = [problem.hint for problem in self.problems if problem.hint]
        super().__init__("; ".join(map(str, self.problems)), hint="; ".join(dict.fromkeys(hints)))


class RuntimeUnavailable(BootstrapError):
    """Servers cannot be started here: no engine, no server binary, no place for their state."""

    exit_code = 3
    default_code = "runtime-unavailable"


class Conflict(BootstrapError):
    """Something that exists is in the way, such as a cluster of this name, a port in use or another command."""

    exit_code = 4
    default_code = "conflict"


class Taken(Conflict):
    """Another program took a port or a subnet that the plan had chosen. A new plan may choose a free one."""

    default_code = "taken"


class PortTaken(Taken):
    """A port that the cluster needs is in use. ``ports`` maps each of these ports to what uses it.

    The default hint is right for a cluster that exists, since it keeps its ports.
    """

    default_code = "port-taken"

    def __init__(self, message: str, *, ports: Mapping[int, str], hint: str = "") -> None:
        them = "it" if len(ports) == 1 else "them"
        free = f"free {them}, and run the same command again"
        super().__init__(message, hint=hint or free)
        self.ports = dict(ports)


class NodeFailed(BootstrapError):
    """A server died, refused a command or could not be reached."""

    exit_code = 5
    default_code = "node-failed"


class NotConverged(BootstrapError, TimeoutError):
    """The deadline passed before all nodes agreed on one healthy cluster. ``nodes`` says what was missing on each."""

    exit_code = 6
    default_code = "not-converged"
