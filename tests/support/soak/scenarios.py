"""The scenarios of the soak test. Each is generated from a seed and a number, so that it can be reproduced."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, get_args

InitialState = Literal["create", "create-late", "create-stopped", "form", "form-late"]
"""How a run begins.

``create`` starts with nothing, ``create-late`` with servers of a command that was killed a while ago, and
``create-stopped`` with a complete cluster whose servers were killed. ``form`` gets servers that have just been started,
and ``form-late`` servers that have run for a while.
"""

SoakFaultKind = Literal["pause", "sleep", "kill", "swallow", "interrupt"]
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

    kind: SoakFaultKind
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
    start: InitialState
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
        primaries, remainder = divmod(self.nodes, self.replicas + 1)
        counts = [self.replicas] * primaries
        for extra in range(remainder):
            counts[extra % primaries] += 1
        return tuple(counts)

    def __str__(self) -> str:
        faults = "; then ".join(", ".join(map(str, batch)) for batch in self.faults if batch) or "nothing"
        return f"{self.start:14} {self.version:10} {self.nodes:2}/{self.replicas}  {faults}"


def fault_free_scenario(start: InitialState, version: str, nodes: int, replicas: int) -> Scenario:
    """Return a scenario without faults."""
    return Scenario(0, 0, start, version, nodes, replicas, age=0.0, settings=(), retain=False, faults=())


def generate_scenario(seed: int, number: int, versions: Sequence[str], *, most: int = 30) -> Scenario:
    """Generate the scenario with this number.

    Args:
        seed: the random seed.
        number: the run number.
        versions: the server versions that are installed.
        most: the maximum number of nodes.
    """
    rng = random.Random(f"{seed}:{number}")
    start = rng.choice(get_args(InitialState))
    # Small ones are quick, large ones are slow; half of the runs have up to six nodes.
    nodes = rng.randint(1, min(most, rng.choice((6, 6, 12, 30))))
    return Scenario(
        seed=seed,
        number=number,
        start=start,
        version=rng.choice(versions),
        nodes=nodes,
        replicas=min(rng.choice((0, 1, 1, 1, 2, 3)), nodes - 1),
        age=round(rng.uniform(0.5, 4.0), 2),
        settings=_random_settings(rng, start),
        retain=rng.random() < 0.5,
        faults=_random_faults(rng, start, nodes),
    )


def _random_settings(rng: random.Random, start: InitialState) -> tuple[tuple[str, str], ...]:
    settings = []
    if start.startswith("form"):
        # Replication starts without waiting for more replicas, which makes most runs five seconds shorter.
        settings += [("repl-diskless-sync-delay", "0")] if rng.random() < 0.7 else []
        settings += [("cluster-node-timeout", rng.choice(("3000", "5000", "8000")))] if rng.random() < 0.7 else []
    elif rng.random() < 0.3:
        settings += [("cluster-node-timeout", rng.choice(("2000", "7000")))]
    if rng.random() < 0.2:
        settings += [("repl-ping-replica-period", "3"), ("repl-diskless-load", "on-empty-db")]
    return tuple(settings)


def _random_faults(rng: random.Random, start: InitialState, nodes: int) -> tuple[tuple[Fault, ...], ...]:
    kinds: list[SoakFaultKind] = ["pause", "pause", "sleep", "kill", "interrupt"]
    if start.startswith("form") and nodes > 1:
        kinds.append("swallow")
    rounds: list[tuple[Fault, ...]] = []
    for _ in range(rng.choice((0, 1, 1, 1, 1, 2))):
        faults = [_random_fault(rng, rng.choice(kinds), start, nodes) for _ in range(rng.choice((1, 1, 1, 2, 3)))]
        # Each node has one fault at a time.
        rounds.append(tuple({(fault.kind == "interrupt", fault.node): fault for fault in faults}.values()))
    return tuple(rounds)


def _random_fault(rng: random.Random, kind: SoakFaultKind, start: InitialState, nodes: int) -> Fault:
    phases = PHASES[1:] if not start.startswith("form") else (PHASES[0], *PHASES[2:])
    return Fault(
        kind=kind,
        node=-1 if kind == "interrupt" else rng.randrange(nodes),
        phase=rng.choice((*phases, "slots", "meet", "meet", "replicas")),
        # Phases are short, so short delays are the most likely.
        delay=round(0.6 * rng.random() * rng.random(), 3),
        seconds=round(rng.uniform(0.2, 3.0), 2),
    )
