"""The scenarios of the soak test. Each is generated from a seed and a number, so that it can be reproduced."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, get_args

Start = Literal["create", "create-late", "create-stopped", "form", "form-late"]
"""How a run begins.

``create`` starts with nothing, ``create-late`` with servers of a command that was killed a while ago, and
``create-stopped`` with a complete cluster whose servers were killed. ``form`` gets servers that have just been started,
and ``form-late`` servers that have run for a while.
"""

Kind = Literal["pause", "sleep", "kill", "swallow", "interrupt"]
"""What a fault does.

``pause`` stops a server with SIGSTOP for a while, ``sleep`` blocks it with DEBUG SLEEP, and ``kill`` kills it; with
`form`, it is started again. ``swallow`` drops all data that arrives at the bus port, only with `form`. ``interrupt``
kills the command.
"""

PHASES = ("survey", "start", "slots", "meet", "replicas", "agree", "proof")


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault injected into a node, or into the command, while the command runs.

    Args:
        kind: the type of fault.
        node: the index of the node.
        phase: the fault is injected once this phase or a later one has started.
        delay: seconds from the start of that phase.
        seconds: the fault's duration.
    """

    kind: Kind
    node: int
    phase: str
    delay: float
    seconds: float

    def __str__(self) -> str:
        moment = f"{self.phase}+{self.delay:.2f}"
        match self.kind:
            case "interrupt":
                return f"interrupt at {moment}"
            case "swallow":
                return f"swallow {self.node} until meet+{self.seconds:.1f}"
            case _:
                return f"{self.kind} {self.node} at {moment} for {self.seconds:.1f}"


@dataclass(frozen=True, slots=True)
class Scenario:
    """The parameters of one run.

    Args:
        seed: the random seed. Together with `number`, it determines the scenario.
        number: the run number.
        start: the initial state.
        version: the server version.
        nodes: the number of nodes.
        replicas: the number of replicas per primary.
        age: seconds between preparing the servers and running the command under test, if `start` prepares any.
        settings: server settings, in addition to those of every run.
        retain: whether `create` keeps its resources when it fails.
        faults: the faults of each successive command. If necessary, commands without faults follow.
    """

    seed: int
    number: int
    start: Start
    version: str
    nodes: int
    replicas: int
    age: float
    settings: tuple[tuple[str, str], ...]
    retain: bool
    faults: tuple[tuple[Fault, ...], ...]

    @property
    def forms(self) -> bool:
        """Whether the soak test starts the servers, and not the command."""
        return self.start.startswith("form")

    @property
    def shards(self) -> tuple[int, ...]:
        """The number of replicas of each shard. Left over nodes become extra replicas of the first shards."""
        primaries, left = divmod(self.nodes, self.replicas + 1)
        counts = [self.replicas] * primaries
        for extra in range(left):
            counts[extra % primaries] += 1
        return tuple(counts)

    def __str__(self) -> str:
        faults = "; then ".join(", ".join(map(str, each)) for each in self.faults if each) or "nothing"
        return f"{self.start:14} {self.version:10} {self.nodes:2}/{self.replicas}  {faults}"


def calm(start: Start, version: str, nodes: int, replicas: int) -> Scenario:
    """Return a scenario without faults."""
    return Scenario(0, 0, start, version, nodes, replicas, age=0.0, settings=(), retain=False, faults=())


def draw(seed: int, number: int, versions: Sequence[str], *, most: int = 30) -> Scenario:
    """Generate the scenario with this number.

    Args:
        seed: the random seed.
        number: the run number.
        versions: the server versions that are installed.
        most: the maximum number of nodes.
    """
    dice = random.Random(f"{seed}:{number}")
    start = dice.choice(get_args(Start))
    # Small ones are quick, large ones are slow; half of the runs have up to six nodes.
    nodes = dice.randint(1, min(most, dice.choice((6, 6, 12, 30))))
    return Scenario(
        seed=seed,
        number=number,
        start=start,
        version=dice.choice(versions),
        nodes=nodes,
        replicas=min(dice.choice((0, 1, 1, 1, 2, 3)), nodes - 1),
        age=round(dice.uniform(0.5, 4.0), 2),
        settings=_settings(dice, start),
        retain=dice.random() < 0.5,
        faults=_faults(dice, start, nodes),
    )


def _settings(dice: random.Random, start: Start) -> tuple[tuple[str, str], ...]:
    own = []
    if start.startswith("form"):
        # Replication starts without waiting for more replicas, which makes most runs five seconds shorter.
        own += [("repl-diskless-sync-delay", "0")] if dice.random() < 0.7 else []
        own += [("cluster-node-timeout", dice.choice(("3000", "5000", "8000")))] if dice.random() < 0.7 else []
    elif dice.random() < 0.3:
        own += [("cluster-node-timeout", dice.choice(("2000", "7000")))]
    if dice.random() < 0.2:
        own += [("repl-ping-replica-period", "3"), ("repl-diskless-load", "on-empty-db")]
    return tuple(own)


def _faults(dice: random.Random, start: Start, nodes: int) -> tuple[tuple[Fault, ...], ...]:
    kinds: list[Kind] = ["pause", "pause", "sleep", "kill", "interrupt"]
    if start.startswith("form") and nodes > 1:
        kinds.append("swallow")
    rounds: list[tuple[Fault, ...]] = []
    for _ in range(dice.choice((0, 1, 1, 1, 1, 2))):
        faults = [_fault(dice, dice.choice(kinds), start, nodes) for _ in range(dice.choice((1, 1, 1, 2, 3)))]
        # Each node has one fault at a time.
        rounds.append(tuple({(fault.kind == "interrupt", fault.node): fault for fault in faults}.values()))
    return tuple(rounds)


def _fault(dice: random.Random, kind: Kind, start: Start, nodes: int) -> Fault:
    phases = PHASES[1:] if not start.startswith("form") else (PHASES[0], *PHASES[2:])
    return Fault(
        kind=kind,
        node=-1 if kind == "interrupt" else dice.randrange(nodes),
        phase=dice.choice((*phases, "slots", "meet", "meet", "replicas")),
        # Phases are short, so short delays are the most likely.
        delay=round(0.6 * dice.random() * dice.random(), 3),
        seconds=round(dice.uniform(0.2, 3.0), 2),
    )
