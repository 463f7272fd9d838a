"""What findings need from the commands of this tool. `planner.py` makes one plan of all needs of a run.

The `words` of a need say what its command does for the node of the finding: "restart it, which restores its password".
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum


class Turn(IntEnum):
    """When a repair can be made. Each turn needs more nodes that answer and agree than the one before it."""

    RESCUE = -1  # keeps keys that the other repairs would delete
    FIRST = 0  # work by hand, and commands for single servers
    STOP = 1  # stops or removes a node
    START = 2  # starts nodes, finishes a change, or takes the steps that are missing
    WAIT = 3
    GROW = 4  # changes a healthy cluster


@dataclass(frozen=True, slots=True)
class ManualAction:
    """Work by hand, or a command that goes to servers without any decision. The `words` name it."""

    words: str
    turn: Turn = Turn.FIRST


@dataclass(frozen=True, slots=True)
class Restart:
    """A server of this tool has to stop and start. Then it has the settings and the login that this tool gave it."""

    words: str
    node: str


@dataclass(frozen=True, slots=True)
class Resume:
    """A frozen server of this tool has to go on."""

    words: str
    node: str


@dataclass(frozen=True, slots=True)
class Configure:
    """A setting needs another value for good: on all nodes of a cluster of this tool, or on these external `nodes`."""

    words: str
    key: str
    value: str
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ReplaceDead:
    """The cluster has to do without nodes that are gone. The plan says how, since that depends on all of them."""


@dataclass(frozen=True, slots=True)
class ForceFullSync:
    """A replica has to be emptied, so that it gets a full copy. If `node` is a primary, its `successor` takes over."""

    words: str
    node: str
    successor: str = ""


@dataclass(frozen=True, slots=True)
class Promote:
    """Without cluster mode, `node` has to become the primary instead of `former`, which may or may not answer."""

    words: str
    node: str
    former: str


@dataclass(frozen=True, slots=True)
class AwaitFailover:
    """External Sentinels are about to promote a replica. All other repairs depend on which one that is."""

    words: str


@dataclass(frozen=True, slots=True)
class CompleteFormation:
    """All servers have to run and know each other, and each needs its slots or its primary: `start` or `form`."""

    words: str
    timeout: int = 0  # in seconds, if the usual one is too short


@dataclass(frozen=True, slots=True)
class ReassignReplicas:
    """Replicas have to follow other primaries. The plan says which, since that depends on all of them."""


@dataclass(frozen=True, slots=True)
class RunCommand:
    """A command that only changes a healthy cluster. `verb` and `arguments` are its words, without the cluster."""

    words: str
    verb: str
    arguments: tuple[str, ...]

    @property
    def row(self) -> str:
        """Its row in the table of commands and states. The rows of `set` have its first flag."""
        if self.verb == "set":
            return f"set {self.arguments[0]}"
        return self.verb


@dataclass(frozen=True, slots=True)
class Wait:
    """Something advances, and ends by itself."""

    words: str


RepairAction = (
    ManualAction
    | Restart
    | Resume
    | Configure
    | ReplaceDead
    | ForceFullSync
    | Promote
    | AwaitFailover
    | CompleteFormation
    | ReassignReplicas
    | RunCommand
    | Wait
)

_TURNS = {
    Restart: Turn.STOP,
    Resume: Turn.FIRST,
    Configure: Turn.FIRST,
    ReplaceDead: Turn.STOP,
    ForceFullSync: Turn.START,
    Promote: Turn.RESCUE,
    AwaitFailover: Turn.RESCUE,
    CompleteFormation: Turn.START,
    ReassignReplicas: Turn.GROW,
    RunCommand: Turn.GROW,
    Wait: Turn.WAIT,
}


def turn_of(need: RepairAction) -> Turn:
    if isinstance(need, ManualAction):
        return need.turn
    return _TURNS[type(need)]
