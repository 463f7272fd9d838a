"""One run of the soak test: runs a command while injecting faults, then verifies the cluster."""

from __future__ import annotations

import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from tests.support.commands.failures import CLOSING_SECONDS
from tests.support.soak.command_events import CommandEvents
from tests.support.soak.fault_injection import FaultInjector
from tests.support.soak.judge import ExpectedCluster, Refused, Wire, judge
from tests.support.soak.scenarios import Fault, Scenario
from tests.support.soak.worlds import TIMEOUT, Created, Given, World

HARD_LIMIT = TIMEOUT + CLOSING_SECONDS + 5
"""Seconds after which a command must have exited. The extra five cover its startup, before its timeout begins."""

LATER = 1.0
"""Seconds after which a ready cluster is verified again, since some errors appear only later."""

READ_DELAY = 0.1
"""Seconds that may pass until an event is read."""

FORBIDDEN = re.compile(rb"configEpoch collision", re.IGNORECASE)
FORBIDDEN_WHEN_READY = re.compile(rb"Ignore stale message|configEpoch collision", re.IGNORECASE)
"""Lines that a server must never log, and those that it must not log after the cluster was reported as ready."""


class Wrong(Exception):
    """A command reported a wrong result, or none."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run that passed.

    Args:
        verdicts: the result of each command, in order: ``ready``, ``interrupted``, or an error code.
        done: the faults that were injected.
        seconds: the duration of the last command.
    """

    verdicts: tuple[str, ...]
    done: tuple[Fault, ...]
    seconds: float


def soak(scenario: Scenario, folder: Path) -> Outcome:
    """Run a scenario in an empty directory, where its logs are kept. No process is left running.

    Raises:
        SoakFailure: a verdict was wrong.
    """
    with closing(Given(scenario, folder) if scenario.forms else Created(scenario, folder)) as world:
        run = _Run(scenario, world, folder)
        try:
            return run.carry_out()
        except BaseException:
            # Faults restart servers, so they must end before all servers are killed.
            run.injector.settle()
            run.keep_views()
            raise


def insist(
    cluster: ExpectedCluster, logs: Sequence[Path], judge: Callable[[ExpectedCluster], Sequence[str]] = judge
) -> None:
    """Check that a cluster that was reported as ready is ready, and still is a little later.

    Args:
        cluster: the expected state.
        logs: the server logs.
        verify: returns the cluster's problems.

    Raises:
        SoakFailure: it is not ready.
    """
    sizes = {log: log.stat().st_size for log in logs}
    if len(sizes) != len(cluster.nodes):
        raise Wrong(f"{len(sizes)} logs of {len(cluster.nodes)} servers")
    if wrong := judge(cluster):
        raise Wrong("called ready, and is not:\n" + "\n".join(wrong))
    time.sleep(LATER)
    if wrong := judge(cluster):
        raise Wrong(f"called ready, and is not {LATER:g} s later:\n" + "\n".join(wrong))
    for log, size in sizes.items():
        text = log.read_bytes()
        told = [line for line in text.splitlines() if FORBIDDEN.search(line)]
        told += [line for line in text[size:].splitlines() if FORBIDDEN_WHEN_READY.search(line)]
        if told:
            raise Wrong(f"{log} tells of trouble: {told[:5]}")


class _Run:
    def __init__(self, scenario: Scenario, world: World, folder: Path) -> None:
        self.scenario, self.world, self.folder = scenario, world, folder
        self.injector = FaultInjector(world)
        self.verdicts: list[str] = []
        self.commands = 0

    def carry_out(self) -> Outcome:
        self._age()
        rounds: list[Sequence[Fault]] = [*self.scenario.faults]
        while True:
            faults, rounds = (rounds[0] if rounds else ()), rounds[1:]
            told = self._command(faults)
            verdict = self._verdict(told)
            self.verdicts.append(verdict)
            if verdict == "interrupted":
                continue
            self.injector.await_end()
            if verdict != "ready" and self._made_here(told):
                self.world.command.assert_nothing_left()
            if verdict == "ready":
                if not self._disturbed(told):
                    break
                # A fault was active during or after the command's last check. Repeat the command.
                rounds = []
        insist(self.world.expected_cluster(), self.world.logs())
        self.world.clear()
        done = tuple(done.fault for done in self.injector.done)
        return Outcome(tuple(self.verdicts), done, told.finished - told.began)

    def _age(self) -> None:
        """Prepare the servers for the command under test."""
        match self.scenario.start:
            case "create-late":
                slots = Fault("interrupt", -1, "slots", 0.0, 0.0)
                self._command((slots,))
            case "create-stopped":
                assert isinstance(self.world, Created)
                if (verdict := self._verdict(self._command(()))) != "ready":
                    raise Wrong(f"the first creation ended with {verdict}")
                self.world.kill_all()
            case "create" | "form":
                return
            case "form-late":
                pass
        self.injector.done.clear()
        time.sleep(self.scenario.age)

    def _command(self, faults: Sequence[Fault]) -> CommandEvents:
        """Run the command to completion, or until `HARD_LIMIT`."""
        told = CommandEvents()
        self.commands += 1
        with (
            (self.folder / f"command-{self.commands}.out").open("w") as out,
            subprocess.Popen(
                self.world.argv(), env=self.world.command.env(), text=True, stdout=out, stderr=subprocess.PIPE
            ) as process,
        ):
            assert process.stderr is not None
            self.injector.arm(faults, told, process.kill)
            reader = threading.Thread(target=told.read, args=(process.stderr,), daemon=True)
            reader.start()
            try:
                reader.join(HARD_LIMIT)
                hangs = reader.is_alive()
            finally:
                process.kill()
                reader.join()
        lines = [f"{at - told.began:.3f} {event}\n" for at, event in told.events]
        (self.folder / f"command-{self.commands}.err").write_text("".join([*lines, *told.other]))
        if hangs:
            raise Wrong(f"the command had not ended after {HARD_LIMIT} s")
        told.code = process.returncode
        return told

    def _made_here(self, told: CommandEvents) -> bool:
        """Return whether the command started from scratch, and so must leave nothing behind when it fails."""
        return not self.scenario.forms and not self.scenario.retain and told.when("plan.made", exists=False) is not None

    def _verdict(self, told: CommandEvents) -> str:
        error, ready = told.error, told.when("cluster.ready")
        if told.other:
            raise Wrong(f"the command told what is no event: {''.join(told.other)[-2000:]}")
        if told.code == -signal.SIGKILL:
            return "interrupted"
        if (told.code == 0) != (ready is not None) or (told.code == 0) != (error is None):
            raise Wrong(f"the command ended with {told.code}, ready {ready}, error {error}")
        if error is None:
            return "ready"
        self._check_blame(error["message"], error["nodes"], error["code"], told)
        return str(error["code"])

    def _check_blame(self, message: str, nodes: Iterable[str], code: str, told: CommandEvents) -> None:
        """Check that an error names a node that had a fault and, for most errors, lists no other node."""
        victims = {fault.node for fault in self.injector.during(told.began, told.finished)}
        if not victims:
            raise Wrong(f"an error without a cause ({code}): {message}")
        named = self._named(message)
        listed = self._named("\n".join(nodes))
        if not victims & (named or listed):
            raise Wrong(f"an error that blames {sorted(named or listed)} instead of {sorted(victims)}: {message}")
        if code not in ("not-converged", "another-cluster") and listed - victims:
            raise Wrong(f"an error that blames {sorted(listed - victims)} beside {sorted(victims)}: {message}")

    def _named(self, text: str) -> set[int]:
        return {
            index
            for index in range(self.scenario.nodes)
            if any(re.search(rf"(?<![\w.]){re.escape(name)}(?!\w)", text) for name in self.world.names(index))
        }

    def _disturbed(self, told: CommandEvents) -> bool:
        """Return whether a fault was active during or after the command's last check of the nodes."""
        looked = told.when("phase.finished", phase="proof") or told.finished
        return bool(self.injector.during(looked - READ_DELAY, float("inf")))

    def keep_views(self) -> None:
        """Save every node's view of the cluster."""
        parts = []
        for index in range(self.scenario.nodes):
            try:
                with Wire(self.world.port(index), 2) as wire:
                    said = "\n".join(wire.ask("CLUSTER", word) for word in ("INFO", "NODES"))
            except (OSError, Refused) as error:
                said = str(error)
            parts.append(f"{self.world.names(index)}\n{said}\n")
        (self.folder / "views.txt").write_text("\n".join(parts))
