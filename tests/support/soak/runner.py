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

from tests.support.commands.failures import CLEANUP_SECONDS
from tests.support.soak.command_events import CommandEvents
from tests.support.soak.fault_injection import FaultInjector
from tests.support.soak.oracle import ErrorReply, ExpectedCluster, RespConnection, verify_cluster
from tests.support.soak.scenarios import Fault, Scenario
from tests.support.soak.worlds import TIMEOUT, ExternalWorld, ManagedWorld, SoakWorld

HARD_LIMIT = TIMEOUT + CLEANUP_SECONDS + 5
"""Seconds after which a command must have exited. The extra five cover its startup, before its timeout begins."""

RECHECK_DELAY = 1.0
"""Seconds after which a ready cluster is verified again, since some errors appear only later."""

READ_DELAY = 0.1
"""Seconds that may pass until an event is read."""

FORBIDDEN = re.compile(rb"configEpoch collision", re.IGNORECASE)
FORBIDDEN_WHEN_READY = re.compile(rb"Ignore stale message|configEpoch collision", re.IGNORECASE)
"""Lines that a server must never log, and those that it must not log after the cluster was reported as ready."""


class SoakFailure(Exception):
    """A command reported a wrong result, or none."""


@dataclass(frozen=True, slots=True)
class SoakResult:
    """The result of a run that passed.

    Args:
        verdicts: the result of each command, in order: ``ready``, ``interrupted``, or an error code.
        done: the faults that were injected.
        seconds: the duration of the last command.
    """

    verdicts: tuple[str, ...]
    done: tuple[Fault, ...]
    seconds: float


def soak(scenario: Scenario, directory: Path) -> SoakResult:
    """Run a scenario in an empty directory, where its logs are kept. No process is left running.

    Raises:
        SoakFailure: a verdict was wrong.
    """
    with closing(ExternalWorld(scenario, directory) if scenario.forms else ManagedWorld(scenario, directory)) as world:
        run = _SoakRun(scenario, world, directory)
        try:
            return run.run()
        except BaseException:
            # Faults restart servers, so they must end before all servers are killed.
            run.injector.settle()
            run.keep_views()
            raise


def assert_ready(
    cluster: ExpectedCluster, logs: Sequence[Path], verify: Callable[[ExpectedCluster], Sequence[str]] = verify_cluster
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
        raise SoakFailure(f"{len(sizes)} logs of {len(cluster.nodes)} servers")
    if problems := verify(cluster):
        raise SoakFailure("called ready, and is not:\n" + "\n".join(problems))
    time.sleep(RECHECK_DELAY)
    if problems := verify(cluster):
        raise SoakFailure(f"called ready, and is not {RECHECK_DELAY:g} s later:\n" + "\n".join(problems))
    for log, size in sizes.items():
        text = log.read_bytes()
        lines = [line for line in text.splitlines() if FORBIDDEN.search(line)]
        lines += [line for line in text[size:].splitlines() if FORBIDDEN_WHEN_READY.search(line)]
        if lines:
            raise SoakFailure(f"{log} tells of trouble: {lines[:5]}")


class _SoakRun:
    def __init__(self, scenario: Scenario, world: SoakWorld, directory: Path) -> None:
        self.scenario, self.world, self.directory = scenario, world, directory
        self.injector = FaultInjector(world)
        self.verdicts: list[str] = []
        self.commands = 0

    def run(self) -> SoakResult:
        self._age()
        rounds: list[Sequence[Fault]] = [*self.scenario.faults]
        while True:
            faults, rounds = (rounds[0] if rounds else ()), rounds[1:]
            output = self._command(faults)
            verdict = self._verdict(output)
            self.verdicts.append(verdict)
            if verdict == "interrupted":
                continue
            self.injector.await_end()
            if verdict != "ready" and self._must_roll_back(output):
                self.world.command.assert_nothing_left()
            if verdict == "ready":
                if not self._disturbed(output):
                    break
                # A fault was active during or after the command's last check. Repeat the command.
                rounds = []
        assert_ready(self.world.expected_cluster(), self.world.logs())
        self.world.clear()
        injected = tuple(injected.fault for injected in self.injector.done)
        return SoakResult(tuple(self.verdicts), injected, output.finished - output.began)

    def _age(self) -> None:
        """Prepare the servers for the command under test."""
        match self.scenario.start:
            case "create-late":
                slots = Fault("interrupt", -1, "slots", 0.0, 0.0)
                self._command((slots,))
            case "create-stopped":
                assert isinstance(self.world, ManagedWorld)
                if (verdict := self._verdict(self._command(()))) != "ready":
                    raise SoakFailure(f"the first creation ended with {verdict}")
                self.world.kill_all()
            case "create" | "form":
                return
            case "form-late":
                pass
        self.injector.done.clear()
        time.sleep(self.scenario.age)

    def _command(self, faults: Sequence[Fault]) -> CommandEvents:
        """Run the command to completion, or until `HARD_LIMIT`."""
        output = CommandEvents()
        self.commands += 1
        with (
            (self.directory / f"command-{self.commands}.out").open("w") as out,
            subprocess.Popen(
                self.world.argv(), env=self.world.command.env(), text=True, stdout=out, stderr=subprocess.PIPE
            ) as process,
        ):
            assert process.stderr is not None
            self.injector.arm(faults, output, process.kill)
            reader = threading.Thread(target=output.read, args=(process.stderr,), daemon=True)
            reader.start()
            try:
                reader.join(HARD_LIMIT)
                hangs = reader.is_alive()
            finally:
                process.kill()
                reader.join()
        lines = [f"{at - output.began:.3f} {event}\n" for at, event in output.events]
        (self.directory / f"command-{self.commands}.err").write_text("".join([*lines, *output.other]))
        if hangs:
            raise SoakFailure(f"the command had not ended after {HARD_LIMIT} s")
        output.code = process.returncode
        return output

    def _must_roll_back(self, output: CommandEvents) -> bool:
        """Return whether the command started from scratch, and so must leave nothing behind when it fails."""
        return (
            not self.scenario.forms and not self.scenario.retain and output.when("plan.made", exists=False) is not None
        )

    def _verdict(self, output: CommandEvents) -> str:
        error, ready = output.error, output.when("cluster.ready")
        if output.other:
            raise SoakFailure(f"the command told what is no event: {''.join(output.other)[-2000:]}")
        if output.code == -signal.SIGKILL:
            return "interrupted"
        if (output.code == 0) != (ready is not None) or (output.code == 0) != (error is None):
            raise SoakFailure(f"the command ended with {output.code}, ready {ready}, error {error}")
        if error is None:
            return "ready"
        self._check_blame(error["message"], error["nodes"], error["code"], output)
        return str(error["code"])

    def _check_blame(self, message: str, nodes: Iterable[str], code: str, output: CommandEvents) -> None:
        """Check that an error names a node that had a fault and, for most errors, lists no other node."""
        faulted = {fault.node for fault in self.injector.during(output.began, output.finished)}
        if not faulted:
            raise SoakFailure(f"an error without a cause ({code}): {message}")
        named = self._named(message)
        listed = self._named("\n".join(nodes))
        if not faulted & (named or listed):
            raise SoakFailure(f"an error that blames {sorted(named or listed)} instead of {sorted(faulted)}: {message}")
        if code not in ("not-converged", "another-cluster") and listed - faulted:
            raise SoakFailure(f"an error that blames {sorted(listed - faulted)} beside {sorted(faulted)}: {message}")

    def _named(self, text: str) -> set[int]:
        return {
            index
            for index in range(self.scenario.nodes)
            if any(re.search(rf"(?<![\w.]){re.escape(name)}(?!\w)", text) for name in self.world.names(index))
        }

    def _disturbed(self, output: CommandEvents) -> bool:
        """Return whether a fault was active during or after the command's last check of the nodes."""
        checked_at = output.when("phase.finished", phase="proof") or output.finished
        return bool(self.injector.during(checked_at - READ_DELAY, float("inf")))

    def keep_views(self) -> None:
        """Save every node's view of the cluster."""
        parts = []
        for index in range(self.scenario.nodes):
            try:
                with RespConnection(self.world.port(index), 2) as conn:
                    view = "\n".join(conn.query("CLUSTER", subcommand) for subcommand in ("INFO", "NODES"))
            except (OSError, ErrorReply) as error:
                view = str(error)
            parts.append(f"{self.world.names(index)}\n{view}\n")
        (self.directory / "views.txt").write_text("\n".join(parts))
